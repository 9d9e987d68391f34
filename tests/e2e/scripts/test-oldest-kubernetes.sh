#!/usr/bin/env bash
# Tests the installation, the definitions and the FlowSchemas on the oldest Kubernetes that the chart supports (kubeVersion).
# Its binaries come from conda-forge, or from the folder KUBEBUILDER_ASSETS.
set -euo pipefail
cd "$(dirname "$0")/../../.."
. hack/setup/tools.sh

version=$(sed -nE 's/^kubeVersion: ">=([0-9]+\.[0-9]+)\..*/\1/p' charts/proxy-operator/Chart.yaml)
assets=${KUBEBUILDER_ASSETS:-}
if [ -z "$assets" ]; then
    use_conda_tools "kubernetes-server=$version"
    assets=$(conda_environment "kubernetes-server=$version")/bin
fi
"$assets/kube-apiserver" --version

# devcluster sets --requestheader-uid-headers, which Kubernetes has only since 1.32. So it gets a folder in which
# kube-apiserver is a wrapper that drops this flag.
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
cargo test "${flags[@]}" --test integration -- --include-ignored install::the_installation crd:: flow_control::
