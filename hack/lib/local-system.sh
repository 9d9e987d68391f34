# Functions that run the whole system on this machine: a control plane, the operator and lease-apiserver. A script that
# uses them sets `dir`, the folder for data and logs. It may set `programs_dir`, the folder with our programs.
# shellcheck shell=bash

: "${dir:?}"
readonly group=leases.crawl.example.com api_version=v1alpha1
readonly bin=${programs_dir:-${CARGO_TARGET_DIR:-target}/debug}
# Nothing renews the tokens of the servers, so they last for ten years.
readonly token_lifetime=87600h

# A script may set these: values for the flag --connect-to of mock-cloud, and a command that runs the operator.
connect_to=() operator_wrapper=()
# How often the operator asks the mock cloud about an instance that starts or is deleted.
mock_cloud_poll=1s

# --- Output ------------------------------------------------------------------------------------

bold='' dim='' red='' plain=''
if [ -t 1 ]; then
    bold=$'\e[1m' dim=$'\e[2m' red=$'\e[31m' plain=$'\e[0m'
fi

step() {
    printf '\n%s== %s%s\n' "$bold" "$1" "$plain"
}

fail() {
    printf '%serror: %s%s\n' "$red" "$*" "$plain" >&2
    exit 1
}

# Prints a command and runs it.
run() {
    printf '%s$ %s%s\n' "$dim" "$*" "$plain"
    eval "$*"
}

# run_refused TEXT COMMAND ...: prints a command and runs it. It must fail with TEXT in its output.
run_refused() {
    local text=$1 output
    shift
    printf '%s$ %s%s\n' "$dim" "$*" "$plain"
    if output=$(eval "$*" 2>&1); then
        fail "this command should have failed: $output"
    fi
    printf '%s\n' "$output"
    grep -qF -- "$text" <<<"$output" || fail "the error does not contain \"$text\""
}

# wait_until SECONDS WHAT COMMAND ...: repeats the command until it succeeds.
wait_until() {
    local deadline=$((SECONDS + $1)) what=$2
    shift 2
    until "$@" >/dev/null 2>&1; do
        check_processes
        [ "$SECONDS" -lt "$deadline" ] || fail "timeout: $what; logs are in $dir/logs"
        sleep 0.2
    done
}

# --- Processes ---------------------------------------------------------------------------------

# start NAME COMMAND ...: runs a command in the background. Its log is in $dir/logs.
start() {
    local name=$1
    shift
    setsid "$@" >"$dir/logs/$name.log" 2>&1 </dev/null &
    echo "$!" >"$dir/pids/$name"
}

check_processes() {
    local file
    for file in "$dir"/pids/*; do
        kill -0 "$(cat "$file")" 2>/dev/null || fail "$(basename "$file") has ended"
    done
}

# stop_process PID_FILE: stops a process, but only if its command line has one of our folders, because the ID may belong
# to another process by now.
stop_process() {
    local file=$1 pid
    pid=$(cat "$file")
    if [ -r "/proc/$pid/cmdline" ] && tr '\0' ' ' <"/proc/$pid/cmdline" | grep -qF -e "$bin/" -e "$dir/"; then
        kill -TERM "$pid" 2>/dev/null || true
        for _ in $(seq 100); do
            kill -0 "$pid" 2>/dev/null || break
            sleep 0.1
        done
        kill -KILL "$pid" 2>/dev/null || true
    fi
    rm -f "$file"
}

# Stops all processes and the control plane. Keeps the data, unless the argument is --purge.
stop_processes() {
    local name
    for name in crawler forwarder proxy-operator lease-apiserver echo mock-cloud prometheus site; do
        if [ -f "$dir/pids/$name" ]; then
            stop_process "$dir/pids/$name"
        fi
    done
    if [ -d "$dir/cluster" ] && [ -x "$bin/devcluster" ]; then
        "$bin/devcluster" --dir "$dir/cluster" down "$@"
    elif [ -f "$dir/cluster/pid" ]; then
        # `cargo clean` has removed the program.
        stop_process "$dir/cluster/pid"
    fi
}

stop_all() {
    stop_processes --purge
}

free_port() {
    python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'
}

# kubeconfig_with_token FILE TOKEN [NAMESPACE]: writes a kubeconfig for this cluster.
kubeconfig_with_token() {
    local config
    kubectl config view --raw --minify --flatten >"$1"
    chmod 600 "$1"
    KUBECONFIG=$1 kubectl config set-credentials demo --token=THE-TOKEN >/dev/null
    KUBECONFIG=$1 kubectl config set-context --current --user=demo --namespace="${3:-default}" >/dev/null
    # Other users of the machine could read the token from the arguments of a program.
    config=$(<"$1")
    echo "${config/THE-TOKEN/$2}" >"$1"
}

# Prints the last lines of all logs.
show_logs() {
    local log
    for log in "$dir"/logs/*.log; do
        [ -f "$log" ] || continue
        printf '\n--- last lines of %s\n' "$log" >&2
        tail -n 25 "$log" >&2
    done
}

# --- The parts of the system -------------------------------------------------------------------

# Sets KUBECONFIG and PATH for the control plane.
use_control_plane() {
    local kubectl
    KUBECONFIG=$("$bin/devcluster" --dir "$dir/cluster" kubeconfig)
    export KUBECONFIG
    kubectl=$("$bin/devcluster" build kubectl 2>/dev/null | tail -n 1)
    PATH=$(dirname "$kubectl"):$(realpath "$bin"):$PATH
    export PATH
}

require_tools() {
    local tool
    for tool in curl python3 setsid; do
        command -v "$tool" >/dev/null || fail "$tool is needed and not installed"
    done
}

require_cargo() {
    command -v cargo >/dev/null ||
        fail "install Rust (https://rustup.rs), or use Docker in its place: hack/demo/container.sh opens a shell that has all tools"
}

# Stops and deletes what an earlier run has left.
reset_dir() {
    require_tools
    if [ -d "$dir" ]; then
        stop_all
        # In the demo's container, the folder itself is a volume.
        find "$dir" -mindepth 1 -delete
    fi
    mkdir -p "$dir/logs" "$dir/pids"
}

start_control_plane() {
    reset_dir
    KUBEBUILDER_ASSETS=$(hack/setup/prebuilt.sh)
    export KUBEBUILDER_ASSETS
    if [ -z "${programs_dir:-}" ]; then
        require_cargo
        step "Build our programs, which can take several minutes"
        run cargo build --locked --quiet --bins
    fi
    start_built_control_plane
}

ensure_namespace() {
    kubectl get namespace "$1" >/dev/null 2>&1 || run kubectl create namespace "$1"
}

# Starts a control plane without building anything, and installs our CRDs and roles. Its arguments are flags of `devcluster up`.
# shellcheck disable=SC2120
start_built_control_plane() {
    step "Start a control plane (etcd, kube-apiserver, kube-controller-manager)"
    run "$(printf %q "$bin/devcluster")" --dir "$dir/cluster" up "$@"
    use_control_plane

    step "Install CRDs, RBAC, FlowSchemas and admission policies"
    ensure_namespace proxy-operator
    run kubectl apply -f config/crd -f config/rbac
    run kubectl apply -f manifests/install.yaml -l app.kubernetes.io/name=lease-flow-control
    run kubectl apply -f manifests/install.yaml -l app.kubernetes.io/name=replacement-warnings
    run kubectl apply -f manifests/install.yaml -l app.kubernetes.io/name=opened-namespaces
}

# Starts mock-cloud, with the arguments as further flags, and the echo target, which answers the operator's probes.
# Sets cloud_port, echo_port, and mock_cloud_flags for the operator.
# shellcheck disable=SC2120
start_mock_cloud() {
    cloud_port=$(free_port) echo_port=$(free_port)
    start mock-cloud "$bin/mock-cloud" serve --listen "127.0.0.1:$cloud_port" --state "$dir/cloud" "${connect_to[@]/#/--connect-to=}" "$@"
    start echo "$bin/proxy-operator" echo --listen "127.0.0.1:$echo_port" --self-signed-dir "$dir/echo"
    wait_until 120 "the start of the echo target" test -s "$dir/echo/echo.key"
    sed "s#http://127.0.0.1:7070#http://127.0.0.1:$cloud_port#" config/providers/mock.yaml \
        >"$dir/providers.yaml"
    # shellcheck disable=SC2034
    mock_cloud_flags=(--providers-config "$dir/providers.yaml" --provisioning-poll "$mock_cloud_poll" --deletion-poll "$mock_cloud_poll"
        --echo-url "https://127.0.0.1:$echo_port/" --echo-key-file "$dir/echo/echo.key" --probe-ca-file "$dir/echo/ca.crt")
}

# start_operator FLAG ...
start_operator() {
    kubeconfig_with_token "$dir/operator.kubeconfig" \
        "$(kubectl create token proxy-operator -n proxy-operator --duration="$token_lifetime")"
    start proxy-operator "${operator_wrapper[@]}" "$bin/proxy-operator" --kubeconfig "$dir/operator.kubeconfig" \
        --leader-elect-namespace proxy-operator --bind-address "127.0.0.1:$(free_port)" "$@"
}

# Registers and starts lease-apiserver, and waits until its API is served. The arguments are further flags.
# shellcheck disable=SC2120
start_lease_apiserver() {
    local port admin_port
    port=$(free_port) admin_port=$(free_port)
    run "$(printf %q "$bin/devcluster")" --dir "$dir/cluster" register "$group" "$api_version" "$port" | tee "$dir/registered"
    kubeconfig_with_token "$dir/lease-apiserver.kubeconfig" \
        "$(kubectl create token lease-apiserver -n proxy-operator --duration="$token_lifetime")"
    start lease-apiserver "$bin/lease-apiserver" --kubeconfig "$dir/lease-apiserver.kubeconfig" \
        --bind-address 127.0.0.1 --secure-port "$port" --store "redb://$PWD/$dir/leases.redb" \
        --tls-cert-file "$(sed -n 's/^certificate //p' "$dir/registered")" \
        --tls-private-key-file "$(sed -n 's/^key //p' "$dir/registered")" \
        --admin-address "127.0.0.1:$admin_port" "$@"
    wait_until 120 "the readiness of lease-apiserver" \
        curl --silent --fail "http://127.0.0.1:$admin_port/readyz"
    run kubectl wait --for=condition=Available --timeout=120s "apiservice/$api_version.$group"
    wait_until 120 "the discovery of the lease API" kubectl get proxyleases.$group
}

# Lets the users of a namespace start machines, and both servers use its Secrets: open_namespace NAMESPACE
open_namespace() {
    run kubectl create rolebinding proxy-operator-machines -n "$1" --clusterrole=proxy-operator-machines \
        --serviceaccount=proxy-operator:proxy-operator --serviceaccount=proxy-operator:lease-apiserver
}
