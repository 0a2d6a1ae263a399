# Exercises etcdctl, and through it the Go client. Started by run.sh.
set -euo pipefail
export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=127.0.0.1:$PORT
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; rm -rf "$dir"' EXIT
wait_for() { until grep -qsx "$1" "$dir/$2"; do sleep 0.1; done; }

[ "$(etcdctl member list | grep -c started)" = 3 ]
etcdctl endpoint status --cluster >/dev/null
etcdctl snapshot save "$dir/backup" >/dev/null 2>&1
etcdctl user add ann:secret >/dev/null
[ "$(etcdctl user list)" = ann ]
etcdctl user delete ann >/dev/null

lease=$(etcdctl lease grant 30 | cut -d' ' -f2)
etcdctl put fruit apple --lease "$lease" >/dev/null
etcdctl watch fruit --rev 1 >"$dir/events" &
etcdctl lock door >"$dir/lock" &
holder=$!
etcdctl elect chair ann >"$dir/chair" &
wait_for 'door/.*' lock
wait_for ann chair
etcdctl lock door echo entered >"$dir/next" &

kill-leader

[ "$(etcdctl get fruit --print-value-only)" = apple ]
printf 'value("fruit") = "apple"\n\nput fruit pear --lease %s\n\n\n' "$lease" | etcdctl txn | grep -x SUCCESS >/dev/null
wait_for pear events
[ ! -s "$dir/next" ]
kill $holder
wait_for entered next
etcdctl lease revoke "$lease" >/dev/null
wait_for DELETE events
