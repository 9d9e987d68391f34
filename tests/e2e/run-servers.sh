#!/usr/bin/env bash
# Runs the servers for the tests of this folder until its input is closed: run-servers.sh FOLDER NAMESPACE,...
# When they are ready, it prints the variables that the tests need, and an empty line. local_system.py starts it.
set -euo pipefail
cd -P "$(dirname "$0")/../.."
exec 3>&1 >&2

dir=$(realpath --relative-to=. "$1")
readonly dir namespaces=$2
. hack/lib/local-system.sh

start_servers() {
    mkdir "$dir/logs" "$dir/pids"
    KUBEBUILDER_ASSETS=$(hack/setup/prebuilt.sh)
    export KUBEBUILDER_ASSETS
    start_built_control_plane
    mock_cloud_poll=200ms
    start_mock_cloud --provision-delay 300ms --delete-delay 300ms --close-tunnels-after 3
    # By default, each test of a ban would wait for two minutes.
    start_lease_apiserver --lease-ban-after=10s
    # A debug build needs long to parse the CA certificates of the system.
    operator_wrapper=(env "SSL_CERT_FILE=$dir/echo/ca.crt")
    kubectl create -n proxy-operator -f testing/operator-lease.yaml
    # Only one test waits for the drift poll, which costs processor time during all the others.
    start_operator --no-leader-elect --controllers proxies,autoscalers --namespaces "$namespaces" \
        --allow-proxy-cidrs 127.0.0.0/8 --log-level info,proxy_operator=debug,providers=debug,controller_kit=debug --drift-poll 5s "${mock_cloud_flags[@]}"
}

trap stop_processes EXIT
# If the servers inherited the output, its reader would not notice the end of this script.
start_servers 3>&-
cat >&3 <<END
PATH=$PATH
TEST_ADMIN_KUBECONFIG=$(realpath "$KUBECONFIG")
TEST_CLOUD=http://127.0.0.1:$cloud_port
TEST_PIDS=$1/pids
TEST_TARGET=https://127.0.0.1:$echo_port/ip
TEST_TARGET_CA=$1/echo/ca.crt

END
cat >/dev/null
