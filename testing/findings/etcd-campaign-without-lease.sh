#!/usr/bin/env bash
# etcd 3.4.16: a candidate whose lease ends while it waits in Campaign is still told that it leads
# when its turn comes. Its key is gone by then, so the next candidate is told the same, and two
# programs act as the leader.
#
# After Campaign has returned, call Leader or Proclaim before you act. Seen, when "first" resigns
# after the lease of "second" was revoked:
#
#   second is told that it leads
#   third is told that it leads
#   the leader is third
#
# Needs micromamba, curl, and the ports 23792 and 23802. It exits with 1 if etcd behaves
# differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; wait; rm -rf "$dir"' EXIT
micromamba create --quiet --yes --root-prefix "$dir/cache" --prefix "$dir/etcd" --channel conda-forge etcd=3.4.16 > /dev/null
address=http://127.0.0.1:23792
"$dir/etcd/bin/etcd" --data-dir "$dir/data" --listen-client-urls $address --advertise-client-urls $address \
    --listen-peer-urls http://127.0.0.1:23802 > "$dir/log" 2>&1 &

ask() { "$dir/etcd/bin/etcdctl" --endpoints $address --command-timeout 30s "$@"; }
post() { curl --silent --fail --max-time 30 --data "$2" "$address/v3/$1"; }
election=$(printf boss | base64)

# campaign NAME LEASE: returns when the candidate is in the queue. Its answer goes into a file.
campaign() {
    post lease/grant "{\"ID\": $2, \"TTL\": 600}" > /dev/null
    post election/campaign "{\"name\": \"$election\", \"lease\": $2, \"value\": \"$(printf "$1" | base64)\"}" > "$dir/$1" &
    until [ -n "$(ask get "boss/$2")" ]; do sleep 0.1; done
}

ask put started yes > /dev/null
campaign first 1
campaign second 2
second=$!
campaign third 3
third=$!
ask lease revoke 2 > /dev/null
post election/resign "$(sed 's/.*"leader"/{"leader"/' "$dir/first")" > /dev/null
wait $second
wait $third
for name in second third; do
    grep --quiet '"leader"' "$dir/$name"
    echo "$name is told that it leads"
done
leader=$(post election/leader "{\"name\": \"$election\"}" | sed 's/.*"value":"\([^"]*\)".*/\1/' | base64 --decode)
echo "the leader is $leader"
[ "$leader" = third ]
