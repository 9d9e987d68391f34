#!/usr/bin/env bash
# Starts a control plane with our servers, runs Python with the arguments, and stops everything: with-local-system.sh ARGUMENT ...
# testing/crawling/system.py describes the environment.
#
# LOCAL_SYSTEM_DIR is the folder for data and logs, which each run deletes first. If BENCH_PROGRAMS is set, nothing is
# compiled, and the programs come from that folder. That folder needs devcluster and the programs of our image.
# If LOCAL_SYSTEM_CLOUD is set, mock-cloud runs too, as the provider `local`, which may create machines at any rate.
set -euo pipefail
cd "$(dirname "$0")/../.."

dir=$(realpath --canonicalize-missing --relative-to=. "${LOCAL_SYSTEM_DIR:-target/local-system}")
readonly dir programs_dir=${BENCH_PROGRAMS:-}
. hack/lib/local-system.sh

stop() {
    if [ -n "${supervisor:-}" ]; then
        stop_process "$dir/pids/kube-apiserver"
        kill -CONT "$supervisor"
    fi
    stop_all
}

[ -d "$dir/pids" ] || [ -z "$(ls -A "$dir" 2>/dev/null)" ] || fail "$dir has other files; set LOCAL_SYSTEM_DIR to a new folder"
[ -z "$programs_dir" ] || [ -x "$bin/devcluster" ] || fail "BENCH_PROGRAMS has no devcluster; copy target/debug/devcluster to $bin"
python=$(hack/setup/python.sh)/python
trap stop EXIT
start_control_plane
if [ -n "${LOCAL_SYSTEM_CLOUD:-}" ]; then
    start_mock_cloud --provision-delay 0s
    sed -i -E 's/(callsPerHour|createsPerMinute): .*/\1: 10000000/' "$dir/providers.yaml"
    start_operator --no-leader-elect "${mock_cloud_flags[@]}"
else
    echo_port=$(free_port)
    start echo "$bin/proxy-operator" echo --listen "127.0.0.1:$echo_port" --self-signed-dir "$dir/echo"
    wait_until 20 "the start of the echo target" test -s "$dir/echo/echo.key"
    start_operator --no-leader-elect --allow-proxy-cidrs 127.0.0.0/8 --echo-url "https://127.0.0.1:$echo_port/" \
        --echo-key-file "$dir/echo/echo.key" --probe-ca-file "$dir/echo/ca.crt"
fi
start_lease_apiserver
kubectl create namespace crawlers
kubectl create serviceaccount crawler -n crawlers
kubectl create rolebinding leases -n crawlers --clusterrole=crawl-leaser --serviceaccount=crawlers:crawler
open_namespace crawlers
kubeconfig_with_token "$dir/crawler.kubeconfig" "$(kubectl create token crawler -n crawlers --duration=24h)" crawlers

# Pause devcluster's supervisor. Tests restart kube-apiserver, and if it noticed that, it would stop the whole control plane.
awk '$2 == "kube-apiserver" {print $1}' "$dir/cluster/pids" >"$dir/pids/kube-apiserver"
supervisor=$(cat "$dir/cluster/pid")
kill -STOP "$supervisor"

step "python $*"
env TEST_ADMIN_KUBECONFIG="$(realpath "$KUBECONFIG")" KUBECONFIG="$PWD/$dir/crawler.kubeconfig" \
    TEST_PIDS="$PWD/$dir/pids" PYTHONPATH="$PWD/clients/python/src:$PWD/testing:$PWD/benches" "$python" "$@"
