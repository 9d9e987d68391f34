# Functions that get what the demo needs, as quickly as possible: our programs, a control plane and a Python environment.
# demo.sh sources this after local-system.sh and tools.sh.
# shellcheck shell=bash

: "${dir:?}" "${bin:?}" "${cache:?}"
readonly programs=(devcluster kubectl-create-lease kubectl-px lease-apiserver mock-cloud proxy-operator)
# These are older than the pinned binaries. They have a folder of their own, in which the tests do not look.
readonly conda_packages=(kubernetes-server=1.34 kubernetes-client=1.34 etcd)

# Whether devcluster has Kubernetes already, or can download it. Otherwise it would compile it, which takes many minutes.
pinned_kubernetes_is_available() {
    local url
    compgen -G "$cache/bin/*/kube-apiserver" >/dev/null && return
    url=$(awk -v platform="linux-$(uname -m)" '$1 == platform && $2 == "kube-apiserver" {print $4}' testing/devcluster/pinned/releases.txt)
    curl --silent --fail --location --head --max-time 10 "$url" >/dev/null
}

# Prints the folder of a control plane from conda-forge, if one is needed and can be installed.
install_conda_kubernetes() {
    local environment
    environment=$(conda_environment "${conda_packages[@]}")
    if [ ! -f "$environment/complete" ]; then
        if ! command -v micromamba >/dev/null || pinned_kubernetes_is_available; then
            return
        fi
        echo "Kubernetes cannot be downloaded from its project, so micromamba installs it from conda-forge." >&2
        if ! use_conda_tools "${conda_packages[@]}" >"$dir/logs/micromamba.log" 2>&1; then
            echo "micromamba has failed (see $dir/logs/micromamba.log), so Kubernetes will be compiled." >&2
            return
        fi
    fi
    echo "$environment/bin"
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
    echo "Compiling ${#programs[@]} programs. The first time, this takes several minutes, and the last parts take longest."
    CARGO_TERM_COLOR=never CARGO_TERM_PROGRESS_WHEN=always CARGO_TERM_PROGRESS_WIDTH=80 \
        cargo build --locked --profile demo --workspace "${programs[@]/#/--bin=}" 2>&1 | show_cargo_progress
}

# Links our programs and kubectl into $bin. Sets python_bin, and KUBEBUILDER_ASSETS if the control plane is from conda-forge.
build_demo() {
    local built=${DEMO_PROGRAMS:-${CARGO_TARGET_DIR:-target}/demo} python_job conda_job program kubectl
    # The downloads run while cargo compiles.
    hack/setup/python.sh requests >"$dir/python-bin" 2>"$dir/logs/pip.log" &
    python_job=$!
    if [ -z "${KUBEBUILDER_ASSETS:-}" ]; then
        install_conda_kubernetes >"$dir/kubernetes-bin" &
        conda_job=$!
    fi

    [ -n "${DEMO_PROGRAMS:-}" ] || compile_programs
    mkdir "$bin"
    for program in "${programs[@]}"; do
        [ -x "$built/$program" ] || fail "$built has no program $program; run cargo build --workspace, or unset DEMO_PROGRAMS"
        ln -s "$(realpath "$built/$program")" "$bin"
    done

    wait "$python_job" || fail "cannot install the Python package requests; the demo needs Python 3.11 with venv and pip"
    # shellcheck disable=SC2034
    python_bin=$(cat "$dir/python-bin")
    if [ -n "${conda_job:-}" ]; then
        wait "$conda_job"
        KUBEBUILDER_ASSETS=$(cat "$dir/kubernetes-bin")
        export KUBEBUILDER_ASSETS
    fi
    kubectl=$("$bin/devcluster" build etcd kube-apiserver kube-controller-manager kubectl | grep '/kubectl$')
    ln -s "$(realpath "$kubectl")" "$bin/kubectl"
}
