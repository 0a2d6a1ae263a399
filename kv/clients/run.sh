#!/usr/bin/env bash
# Runs etcd's client libraries against three kv processes. Each client takes a lease and a lock, and
# watches a key. It then kills the leader with `kill-leader`, and checks that all three still work.
# Exits with 0 if every client passes.
#
# Usage: run.sh [CLIENT…], where CLIENT is etcdctl, etcd3, etcd3gw, aetcd, node or rust. Set KV to
# use a binary other than the release build. Needs Python, Node, and Debian's etcd-client and
# protobuf-compiler.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/kv-clients
dir=$(mktemp -d)
if [ -z "${KV:-}" ]; then
    (cd "$here" && cargo build --release -p kv)
    KV=$here/../../target/release/kv
fi
# The clients talk to the first node, and the third is the leader.
export PORT=23791 KV_NODES=127.0.0.1:23791 PATH=$dir:$PATH
trap 'kill -9 $(cat "$dir"/*.pid) 2>/dev/null || true; rm -rf "$dir"' EXIT

cat >"$dir/cluster.yaml" <<END
cluster: clients
data_directory: $dir
nodes:
  - { name: node1, id: 1, raft: "127.0.0.1:23801", http: "127.0.0.1:23791" }
  - { name: node2, id: 2, raft: "127.0.0.1:23802", http: "127.0.0.1:23792" }
  - { name: node3, id: 3, raft: "127.0.0.1:23803", http: "127.0.0.1:23793" }
END
cat >"$dir/kill-leader" <<END
#!/bin/sh
set -e
kill -9 \$(cat "$dir/node3.pid")
touch "$dir/killed"
"$KV" put "has a leader" yes >/dev/null
END
chmod +x "$dir/kill-leader"

start() {
    "$KV" serve --bootstrap --config "$dir/cluster.yaml" --name "$1" >>"$dir/$1.log" 2>&1 &
    echo $! >"$dir/$1.pid"
    # Keep the shell from reporting each process that we kill.
    disown
}

python_with() {  # SCRIPT PACKAGE…
    python3 -m venv "$cache/$1"
    "$cache/$1/bin/pip" --quiet --disable-pip-version-check install "${@:2}"
    timeout 60 "$cache/$1/bin/python" "$here/$1"
}

try() {
    case $1 in
    etcdctl) timeout 60 bash "$here/etcdctl.sh" ;;
    etcd3) python_with with_etcd3.py etcd3==0.12.0 protobuf==3.20.3 ;;
    etcd3gw) python_with with_etcd3gw.py etcd3gw==2.8.0 ;;
    aetcd) python_with with_aetcd.py aetcd==1.0.0 ;;
    node)
        npm install --silent --prefix "$cache/node" etcd3@1.1.2
        NODE_PATH=$cache/node/node_modules timeout 60 node "$here/node.js"
        ;;
    rust)
        # Build a copy, so that nothing is written into the repository.
        mkdir -p "$cache" && cp -rp "$here/rust" "$cache"
        cargo build --quiet --manifest-path "$cache/rust/Cargo.toml" --target-dir "$cache/rust/target"
        timeout 60 "$cache/rust/target/debug/with_etcd_client"
        ;;
    *) echo "there is no client $1" >&2 && exit 2 ;;
    esac
}

start node1
start node2
for client in ${@:-etcdctl etcd3 etcd3gw aetcd node rust}; do
    start node3
    "$KV" put "has a leader" yes >/dev/null
    "$KV" transfer node3 >/dev/null
    try $client
    rm "$dir/killed"
    echo "$client works"
done
