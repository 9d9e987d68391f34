# Functions that install tools on first use and put them on the PATH. Scripts source this after shipped.sh.
# shellcheck shell=bash

cache=${PROXY_OPERATOR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/proxy-operator}

# use_devcluster_tools NAME ...: see `devcluster build --help`.
use_devcluster_tools() {
    local paths path
    cargo build --locked --quiet --workspace --bin devcluster
    paths=$("${CARGO_TARGET_DIR:-target}/debug/devcluster" build "$@")
    while read -r path; do
        PATH=$(dirname "$path"):$PATH
    done <<<"$paths"
}

# use_conda_tools PACKAGE=VERSION ...: they come last on the PATH, so that their dependencies hide nothing.
use_conda_tools() {
    local environment
    environment=$cache/conda-$(sha256sum <<<"$*" | cut -c1-12)
    if [ ! -f "$environment/complete" ]; then
        command -v micromamba >/dev/null || fail "install micromamba (https://mamba.readthedocs.io), which gets $*"
        micromamba create --quiet --yes --prefix "$environment" --channel conda-forge "$@"
        touch "$environment/complete"
    fi
    PATH=$PATH:$environment/bin
}
