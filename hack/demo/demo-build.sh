# Functions that the two demos, demo.sh and own-list.sh, share. They take the demos' lock, start the operator, and get our programs,
# a control plane and a Python environment as quickly as possible. Source this file after local-system.sh.
# shellcheck shell=bash

: "${dir:?}" "${bin:?}"
readonly programs=(devcluster kubectl-create-lease kubectl-px lease-apiserver mock-cloud proxy-operator)
readonly control_plane=(etcd kube-apiserver kube-controller-manager kubectl)

# Waits until no other command starts or stops a demo. Both demos write to .demo, so they share one lock.
lock_demos() {
    local tool
    for tool in flock setpriv; do
        command -v "$tool" >/dev/null || fail "$tool, of util-linux, is needed and not installed"
    done
    exec 9<hack/demo
    if ! flock --wait 1 9; then
        echo "Another make demo or make demo-stop is running. Waiting until it has ended."
        flock 9
    fi
    # The servers must not inherit the lock. So a background `cat` keeps it open, and this shell closes its own copy.
    # `cat` ends when the script does, which releases the lock.
    coproc cat
    exec 9<&-
}

has_leader() {
    [ -n "$("$bin/kubectl" --kubeconfig "$dir/cluster/kubeconfig" get leases.coordination.k8s.io proxy-operator \
        -n proxy-operator -o 'jsonpath={.spec.holderIdentity}')" ]
}

# start_leading_operator FLAG ...: starts the operator, and waits until it leads. Leader election stays on, because
# `kubectl px doctor` looks at the leader's Lease to see that the operator runs.
start_leading_operator() {
    # After a crash, the Lease would name a leader that is gone, and the new one would wait for it to expire.
    kubectl delete leases.coordination.k8s.io proxy-operator -n proxy-operator --ignore-not-found
    # The operator ends when it loses its leadership, for example while a laptop sleeps.
    # shellcheck disable=SC2034
    operator_wrapper=(hack/demo/keep-running.sh)
    start_operator "$@"
    wait_until 120 "the start of the operator" has_leader
}

# Reads the output of cargo, and passes on its messages, except the names of crates. In place of its progress bar, this prints a
# line every 20 seconds, also while cargo is silent.
show_cargo_progress() {
    local line status compiled='' shown=$SECONDS
    stdbuf -o0 tr '\r' '\n' | while true; do
        status=0
        IFS= read -r -t 5 line || status=$?
        # A status above 128 is a timeout.
        [ "$status" -eq 0 ] || [ "$status" -gt 128 ] || break
        if [[ $line =~ ^\ *Building\ .*\]\ +([0-9]+)/([0-9]+) ]]; then
            compiled="${BASH_REMATCH[1]} of ${BASH_REMATCH[2]} parts are compiled"
        elif ! [[ $line =~ ^\ *($|Compiling\ |Download|Fetch\ |Finished\ ) ]]; then
            echo "$line"
        fi
        if [ $((SECONDS - shown)) -ge 20 ]; then
            shown=$SECONDS
            printf '%4d s: %s\n' "$SECONDS" "${compiled:-downloading the sources}"
        fi
    done
}

compile_programs() {
    echo "Compiling ${#programs[@]} programs, unless they are up to date. The first time, this takes several minutes, and the last parts take longest."
    CARGO_TERM_COLOR=never CARGO_TERM_PROGRESS_WHEN=always CARGO_TERM_PROGRESS_WIDTH=80 \
        cargo build --locked "${programs[@]/#/--bin=}" 2>&1 | show_cargo_progress
}

# Links our programs and kubectl into $bin. Sets KUBEBUILDER_ASSETS if the control plane is from conda-forge.
build_programs() {
    local built=${DEMO_PROGRAMS:-${CARGO_TARGET_DIR:-target}/debug} conda_job program kubectl
    [ -n "${DEMO_PROGRAMS:-}" ] || require_cargo
    # The downloads run while cargo compiles.
    hack/setup/prebuilt.sh "${control_plane[@]}" >"$dir/kubernetes-bin" &
    conda_job=$!

    [ -n "${DEMO_PROGRAMS:-}" ] || compile_programs
    mkdir -p "$bin"
    for program in "${programs[@]}"; do
        [ -x "$built/$program" ] || fail "$built has no program $program; run cargo build, or unset DEMO_PROGRAMS"
        ln -sf "$(realpath "$built/$program")" "$bin"
    done

    wait "$conda_job"
    KUBEBUILDER_ASSETS=$(cat "$dir/kubernetes-bin")
    export KUBEBUILDER_ASSETS
    kubectl=$("$bin/devcluster" build "${control_plane[@]}" | grep '/kubectl$')
    ln -sf "$(realpath "$kubectl")" "$bin/kubectl"
}

# Builds the programs and a Python environment side by side. Sets python_bin to that environment's bin folder.
build_demo() {
    hack/setup/python.sh pyyaml requests >"$dir/python-bin" 2>"$dir/logs/pip.log" &
    local python_job=$!
    build_programs
    wait "$python_job" || fail "cannot install the Python packages PyYAML and requests; the demo needs Python 3.11 with venv and pip"
    # shellcheck disable=SC2034
    python_bin=$(cat "$dir/python-bin")
}
