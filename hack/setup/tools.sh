# Functions that install tools on first use and put them on the PATH.
# shellcheck shell=bash

cache=${PROXY_OPERATOR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/proxy-operator}

# use_devcluster_tools NAME ...: gets these programs with `devcluster build`, and puts them on the PATH.
use_devcluster_tools() {
    local paths path
    cargo build --locked --quiet --bin devcluster
    paths=$("${CARGO_TARGET_DIR:-target}/debug/devcluster" build "$@")
    while read -r path; do
        PATH=$(dirname "$path"):$PATH
    done <<<"$paths"
}

# conda_environment PACKAGE=VERSION ...: prints the folder for these packages. It has the file `complete` once they are installed.
conda_environment() {
    echo "$cache/conda-$(sha256sum <<<"$*" | cut -c1-12)"
}

# use_conda_tools PACKAGE=VERSION ...: installs these packages from conda-forge. They come last on the PATH, so that
# their dependencies hide no other program.
use_conda_tools() {
    local environment
    environment=$(conda_environment "$@")
    if [ ! -f "$environment/complete" ]; then
        if ! command -v micromamba >/dev/null; then
            echo "error: install micromamba (https://mamba.readthedocs.io), which gets $*" >&2
            return 1
        fi
        micromamba create --quiet --yes --prefix "$environment" --override-channels --channel conda-forge "$@" || return
        touch "$environment/complete"
    fi
    PATH=$PATH:$environment/bin
}
