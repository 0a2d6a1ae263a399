# Runs named steps, and keeps their times. `.ci/run` and `scripts/check-release` source this file.

export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-never}
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
logs=$target/steps
rm -rf "$logs"
mkdir -p "$logs"

# Runs a command. Several steps may run at once, so we only print its output when it has ended.
step() {
    local name=$1 code
    shift
    local TIMEFORMAT="$name|$SECONDS|%0R|%0U|%0S"
    echo "== $name begins"
    # A command whose status is tested would run without `set -e`, but one in the background keeps it.
    { time { "$@" >"$logs/$name.log" 2>&1; }; } 2>>"$logs/times" &
    wait $! && code=0 || code=$?
    cat "$logs/$name.log"
    ((code == 0)) || echo "== $name has FAILED" | tee -a "$logs/failures"
    return "$code"
}

report() {
    local code=$?
    printf '\n%-22s %8s %8s %8s\n' 'step, in seconds' start wall CPU
    sort -s -t '|' -k 2n "$logs/times" |
        awk -F '|' '{ printf "%-22s %8d %8d %8d\n", $1, $2, $3, $4 + $5 }'
    [[ ! -e $logs/failures ]] || cat "$logs/failures"
    ((code == 0)) || exit "$code"
    echo "all checks passed after $SECONDS s"
}
trap report EXIT
