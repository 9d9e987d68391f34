#!/usr/bin/env bash
# Copies config/crd and config/rbac into the chart, and renders the chart into manifests/. With --check, only compares.
set -euo pipefail
cd "$(dirname "$0")/../.."

mode=${1:-}
devcluster=${CARGO_TARGET_DIR:-target}/debug/devcluster
helm=$("$devcluster" build helm)

# render FILE [FLAG ...]
render() {
    local file=$1
    shift
    cat <<EOF
# Installs proxy-operator: kubectl apply -f manifests/$file
# \`make manifests\` renders this file from charts/proxy-operator. docs/start/install.md explains it.
---
apiVersion: v1
kind: Namespace
metadata:
  name: proxy-operator
  # It holds the store, the cloud credentials and the record of abandoned machines.
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  labels:
    pod-security.kubernetes.io/enforce: restricted
EOF
    "$helm" template proxy-operator charts/proxy-operator --namespace proxy-operator --include-crds "$@" | sed '/^# Source: /d'
}

# update SOURCE COPY: gives the folder COPY the files of SOURCE, and no others.
update() {
    if [ "$mode" != --check ]; then
        rm -rf "$2"
        mkdir "$2"
        cp -R "$1"/* "$2"
    elif ! diff -ru --no-dereference "$2" "$1"; then
        echo "error: $2 is generated and out of date; run make manifests" >&2
        exit 1
    fi
}

update config/crd charts/proxy-operator/crds
update config/rbac charts/proxy-operator/rbac

output=$(mktemp -d)
trap 'rm -rf "$output"' EXIT
render install.yaml >"$output/install.yaml"
render demo.yaml --set demo.enabled=true >"$output/demo.yaml"
# In a folder, because older clusters refuse it.
mkdir "$output/optional"
{
    echo "# Injects the sidecar on Kubernetes 1.36 or newer: kubectl apply -f manifests/optional/sidecar-injection.yaml"
    echo "# \`make manifests\` renders this file from charts/proxy-operator."
    "$helm" template proxy-operator charts/proxy-operator --set sidecar.inject=true --show-only templates/sidecar-injection.yaml |
        sed '/^# Source: /d'
} >"$output/optional/sidecar-injection.yaml"
update "$output" manifests
