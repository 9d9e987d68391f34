#!/usr/bin/env bash
# Builds archives for this machine's platform into target/dist: the kubectl plugins with shell completion, on Linux also the
# servers, and SHA256SUMS. macOS needs GNU tar and coreutils on the PATH.
set -euo pipefail
cd "$(dirname "$0")/../.."
. hack/release/shipped.sh

platform=$(uname -s | tr '[:upper:]' '[:lower:]')_$arch
built_from=$(git log -1 --format=%ct)
output=target/dist
servers=$output/proxy-operator_${version}_$platform
plugins=$output/kubectl-px_${version}_$platform

rm -rf "$output"
install_programs "$plugins" kubectl-px kubectl-create-lease kubectl_complete-px
install_licences "$plugins"
if [[ $platform = linux_* ]]; then
    install_programs "$servers" proxy-operator lease-apiserver
    install_licences "$servers"
fi
mkdir "$plugins/completion"
for shell in bash fish zsh; do
    "$plugins/kubectl-px" completion "$shell" >"$plugins/completion/kubectl-px.$shell"
done

cd "$output"
for folder in *; do
    # The same content gives the same archive.
    tar --create --sort=name --owner=0 --group=0 --numeric-owner --mode=go=rX --mtime="@$built_from" "$folder" |
        gzip --no-name >"$folder.tar.gz"
    rm -r "$folder"
done
sha256sum -- *.tar.gz | tee SHA256SUMS
