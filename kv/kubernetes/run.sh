#!/usr/bin/env bash
# Runs Kubernetes' real API server and controllers against three kv processes. Exits with 0 if all
# checks pass.
#
# Usage: run.sh [plain|init|kubeadm] [--kill-leader]
#
#   plain          without TLS
#   init           with the configuration and the certificates of `kv init`
#   kubeadm        with the certificates that kubeadm makes for etcd; clients must present one
#   --kill-leader  kills the leader with SIGKILL in the middle of the checks, and starts it again
#
# Set KV to use a binary other than the release build. Needs Python, openssl, and ports 2379 to
# 2381, 7101 to 7103 and 7201 to 7203. If the Kubernetes binaries are not in the PATH, micromamba
# installs them into ~/.cache.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
mode=${1:-plain}
[ "${2:-}" != --kill-leader ] || export STORE_IS_KILLED=1
if [ -z "${KV:-}" ]; then
    (cd "$here" && cargo build --release -p kv)
    KV=$here/../../target/release/kv
fi
cache=${XDG_CACHE_HOME:-$HOME/.cache}/kubernetes-1.34.3
PATH=$PATH:$cache/bin
command -v kube-apiserver >/dev/null || micromamba create --yes --quiet --prefix "$cache" --channel conda-forge \
    kubernetes-server=1.34.3 kubernetes-client=1.34.3
dir=$(mktemp -d)
trap 'kill -9 $(cat "$dir"/*.pid) 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"

start() {
    "$KV" serve --bootstrap --config cluster.yaml --name "$1" >>"$1.log" 2>&1 &
    echo $! >"$1.pid"
    # Keep the shell from reporting each process that we kill.
    disown
}

"$KV" init >/dev/null
scheme=https
case $mode in
plain)
    sed -i '/^tls:/d; /^root_token_sha256:/d' cluster.yaml
    scheme=http
    ;;
init)
    export ETCDCTL_CACERT=$dir/ca.pem ETCDCTL_CERT=$dir/apiserver.pem ETCDCTL_KEY=$dir/apiserver.key
    ;;
kubeadm)
    cat >kubeadm.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: { advertiseAddress: 192.0.2.1 }
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.3
certificatesDir: $dir/pki
END
    for certificate in etcd-ca etcd-server apiserver-etcd-client; do
        kubeadm init phase certs $certificate --config kubeadm.yaml >/dev/null
    done
    sed -i '/^tls:/d; /^root_token_sha256:/d' cluster.yaml
    cat >>cluster.yaml <<END
tls:
  authority: pki/etcd/ca.crt
  certificate: pki/etcd/server.crt
  key: pki/etcd/server.key
  clients: true
  require_client_certificates: true
END
    export ETCDCTL_CACERT=$dir/pki/etcd/ca.crt
    export ETCDCTL_CERT=$dir/pki/apiserver-etcd-client.crt ETCDCTL_KEY=$dir/pki/apiserver-etcd-client.key
    ;;
*) echo "there is no mode $mode; use plain, init or kubeadm" >&2 && exit 2 ;;
esac
if [ $scheme = https ]; then
    export KV_CA=$ETCDCTL_CACERT KV_CERT=$ETCDCTL_CERT KV_CERT_KEY=$ETCDCTL_KEY
fi

for node in node1 node2 node3; do start $node; done
"$KV" put "has a leader" yes >/dev/null
python3 "$here/checks.py" $scheme://127.0.0.1:2379,$scheme://127.0.0.1:2380,$scheme://127.0.0.1:2381 |
    while read -r line; do
        echo "$line"
        if [ -n "${STORE_IS_KILLED:-}" ] && [[ $line = *" large-objects"* ]]; then
            leader=$("$KV" status | awk '$3 == "leader" { print $1 }')
            kill -9 "$(cat "$leader.pid")"
            echo "killed the leader, $leader"
            sleep 5
            start "$leader"
        fi
    done
