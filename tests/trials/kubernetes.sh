#!/usr/bin/env bash
# Tests the manifests of this folder against a real API server and job controller, which run with etcd in a network
# namespace of their own. try.py takes the place of scheduler and kubelet, and runs the real programs for the pods.
#
#   micromamba create -p DIR -c conda-forge kubernetes-server kubernetes-client etcd
#   PATH=DIR/bin:$PATH tests/trials/kubernetes.sh DATA      DATA: a data folder, such as photographs/train of `m2t data synth photographs`
#
# Needs root, and the programs in target/release or M2T_BIN.
# Exit codes: 0 passed; 1 failed; 77 skipped, because something is missing here.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
data=$(realpath "${1:?pass a data folder}")

skip() { echo "skipped: $1"; exit 77; }
[ "$(id -u)" = 0 ] || skip "namespaces need root"
for tool in etcd kube-apiserver kube-controller-manager kubectl openssl python3 unshare ip; do
    command -v "$tool" >/dev/null || skip "$tool is not installed"
done

if [ -z "${M2T_SCRATCH:-}" ]; then
    M2T_SCRATCH=$(mktemp -d "${TMPDIR:-/tmp}/m2t-kubernetes.XXXXXX")
    export M2T_SCRATCH
    trap '[ -n "${M2T_KEEP:-}" ] || rm -rf "$M2T_SCRATCH"' EXIT
    # All processes end with the first one of their namespace.
    unshare --net --pid --fork --kill-child --mount-proc bash "$here/kubernetes.sh" "$data"
    exit
fi

bin=$(realpath "${M2T_BIN:-$here/../../target/release}")
cd "$M2T_SCRATCH"
ip link set lo up
openssl genrsa -out accounts.key 2048 2>/dev/null
token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" >tokens.csv
export KUBECONFIG=$PWD/kubeconfig
cat >"$KUBECONFIG" <<CONFIG
apiVersion: v1
kind: Config
clusters: [{name: try, cluster: {server: "https://127.0.0.1:6443", certificate-authority: "$PWD/certificates/apiserver.crt"}}]
users: [{name: try, user: {token: "$token"}}]
contexts: [{name: try, context: {cluster: try, user: try, namespace: m2t}}]
current-context: try
CONFIG

etcd --data-dir etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 >etcd.log 2>&1 &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates --bind-address 127.0.0.1 --advertise-address 127.0.0.1 \
    --endpoint-reconciler-type none --token-auth-file tokens.csv --authorization-mode RBAC --service-cluster-ip-range 10.0.0.0/24 \
    --service-account-issuer https://127.0.0.1:6443 --service-account-key-file accounts.key \
    --service-account-signing-key-file accounts.key >apiserver.log 2>&1 &
for _ in $(seq 120); do
    [ -s certificates/apiserver.crt ] && kubectl get --raw /readyz >/dev/null 2>&1 && break
    sleep 1
done
kubectl version || { tail -n 20 apiserver.log; exit 1; }
kube-controller-manager --kubeconfig "$KUBECONFIG" --controllers job,serviceaccount,garbagecollector --leader-elect=false \
    --secure-port 0 >controller.log 2>&1 &

python3 "$here/kubernetes.py" "$bin" "$data"
echo "all as it should be"
