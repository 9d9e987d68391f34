#!/usr/bin/env bash
# Prints a value for KUBEBUILDER_ASSETS that saves compiling Kubernetes, which takes many minutes: prebuilt.sh [PROGRAM ...]
#
# If devcluster neither has the pinned version of a program nor can download it, micromamba installs an older one from conda-forge.
# The value is a folder with links to these programs, or empty if there are none. A value that the user has set stays.
set -euo pipefail
cd "$(dirname "$0")/../.."
. hack/setup/tools.sh

declare -A packages=([etcd]=etcd [helm]=kubernetes-helm=4.2 [kubectl]=kubernetes-client=1.34
    [kube-apiserver]=kubernetes-server=1.34 [kube-controller-manager]=kubernetes-server=1.34)
# conda-forge has only etcd 3.4, which is too old for the tests of our etcd store.
[ "$#" -gt 0 ] || set -- helm kube-apiserver kube-controller-manager kubectl

can_be_downloaded() {
    local url
    url=$(awk -v platform="linux-$(uname -m)" -v name="$1" '$1 == platform && $2 == name {print $4}' \
        testing/devcluster/pinned/releases.txt)
    curl --silent --fail --location --head --max-time 10 "$url" >/dev/null
}

# from_conda PROGRAM: installs it from conda-forge if needed, and prints its path. Fails if devcluster has the pinned
# version or can download it, or if micromamba cannot help.
from_conda() {
    local environment
    environment=$(conda_environment "${packages[$1]}")
    ! compgen -G "$cache/bin/*/$1" >/dev/null || return
    if [ ! -f "$environment/complete" ]; then
        command -v micromamba >/dev/null || return
        ! can_be_downloaded "$1" || return
        echo "$1 cannot be downloaded from its project, so micromamba installs it from conda-forge." >&2
        mkdir -p "$cache"
        if ! use_conda_tools "${packages[$1]}" >"$environment.log" 2>&1; then
            echo "micromamba has failed (see $environment.log), so $1 will be compiled." >&2
            return 1
        fi
    fi
    echo "$environment/bin/$1"
}

folder=${KUBEBUILDER_ASSETS:-}
if [ -z "$folder" ]; then
    mapfile -t paths < <(for program; do from_conda "$program" || true; done)
    for path in "${paths[@]}"; do
        folder=$cache/links-$(sha256sum <<<"${paths[*]}" | cut -c1-12)
        mkdir -p "$folder"
        ln --symbolic --force "$path" "$folder"
    done
fi
echo "$folder"
