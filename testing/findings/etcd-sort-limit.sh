#!/usr/bin/env bash
# etcd 3.4.16: a range that is sorted without naming an order is ascending. With a limit, it does
# not begin with the same key: only the first few keys of the alphabet are sorted then.
#
# So a queue that asks for "the oldest job" gets a younger one, without an error. Always name the
# order. Seen, after c, b and a were written in this order:
#
#   --sort-by=CREATE: job/c job/b job/a
#   --sort-by=CREATE --limit=1: job/b
#   --sort-by=CREATE --limit=1 --order=ASCEND: job/c
#
# Needs micromamba, and the ports 23791 and 23801. It exits with 1 if etcd behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; wait; rm -rf "$dir"' EXIT
micromamba create --quiet --yes --root-prefix "$dir/cache" --prefix "$dir/etcd" --channel conda-forge etcd=3.4.16 > /dev/null
address=http://127.0.0.1:23791
"$dir/etcd/bin/etcd" --data-dir "$dir/data" --listen-client-urls $address --advertise-client-urls $address \
    --listen-peer-urls http://127.0.0.1:23801 > "$dir/log" 2>&1 &

ask() { "$dir/etcd/bin/etcdctl" --endpoints $address --command-timeout 30s "$@"; }

# expect KEYS OPTION…
expect() {
    local found
    found=$(ask get job/ --prefix --keys-only "${@:2}" | xargs)
    echo "${*:2}: $found"
    [ "$found" = "$1" ]
}

for key in c b a; do
    ask put job/$key waits > /dev/null
done
expect "job/c job/b job/a" --sort-by=CREATE
expect job/b --sort-by=CREATE --limit=1
expect job/c --sort-by=CREATE --limit=1 --order=ASCEND
