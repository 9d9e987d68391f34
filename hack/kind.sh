#!/usr/bin/env bash
# Creates a kind cluster, builds the image, and runs the quick start of docs/start/install.md. Needs docker, kind and kubectl.
#
#   kind.sh         the cluster keeps running afterwards. Delete it before you run this again
#   kind.sh delete  deletes the cluster
set -euo pipefail
cd "$(dirname "$0")/.."

cluster=proxy-operator
if [ "${1:-}" = delete ]; then
    exec kind delete cluster --name "$cluster"
fi

docker build --tag proxy-operator:0.8.0 .
kind get clusters | grep -qx "$cluster" || kind create cluster --name "$cluster" --wait 2m
kind load docker-image proxy-operator:0.8.0 --name "$cluster"
kubectl config use-context "kind-$cluster"

# Runs the code blocks of the section "Quick start".
awk '/^## / {quick = /Quick start/} /^```$/ {block = 0} quick && block; quick && /^```bash$/ {block = 1}' docs/start/install.md |
    bash -euxo pipefail
