#!/usr/bin/env bash
# Tests the installation and the definitions on the oldest Kubernetes that the chart supports (kubeVersion). Its binaries
# come from conda-forge, or from the folder KUBEBUILDER_ASSETS.
set -euo pipefail
cd "$(dirname "$0")/../.."

version=$(sed -nE 's/^kubeVersion: ">=([0-9]+\.[0-9]+)\..*/\1/p' charts/proxy-operator/Chart.yaml)
assets=${KUBEBUILDER_ASSETS:-}
if [ -z "$assets" ]; then
    if ! command -v micromamba >/dev/null; then
        echo "error: install micromamba, or download kube-apiserver and kube-controller-manager $version from" \
            "https://kubernetes.io/releases/download/ and set KUBEBUILDER_ASSETS to their folder" >&2
        exit 1
    fi
    environment=${PROXY_OPERATOR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/proxy-operator}/kubernetes-$version
    assets=$environment/bin
    if [ ! -x "$assets/kube-apiserver" ]; then
        micromamba create --quiet --yes --prefix "$environment" --channel conda-forge "kubernetes-server=$version"
    fi
fi
"$assets/kube-apiserver" --version

# devcluster sets a flag that Kubernetes has only since 1.32. This leaves it out.
KUBEBUILDER_ASSETS=$(mktemp -d)
export KUBEBUILDER_ASSETS
trap 'rm -r "$KUBEBUILDER_ASSETS"' EXIT
ln -s "$(realpath "$assets")/kube-controller-manager" "$KUBEBUILDER_ASSETS"
cat >"$KUBEBUILDER_ASSETS/kube-apiserver" <<END
#!/usr/bin/env bash
for flag; do
    shift
    [[ \$flag == --requestheader-uid-headers=* ]] || set -- "\$@" "\$flag"
done
exec "$(realpath "$assets")/kube-apiserver" "\$@"
END
chmod +x "$KUBEBUILDER_ASSETS/kube-apiserver"

read -r -a flags <<<"${CARGO_FLAGS:---locked}"
cargo test "${flags[@]}" --workspace --test integration -- install:: crd::
