#!/usr/bin/env bash
# Records the commit that is checked out as the last release, for the tests of compatibility. Needs `cargo build`, and jq.
set -euo pipefail
cd "$(dirname "$0")/.."

version=$(sed -n 's/^version: //p' charts/proxy-operator/Chart.yaml)
last=tests/released/last
mkdir -p "$last" "tests/released/$version"

git rev-parse HEAD >"$last/commit"
"$(hack/setup/python.sh)/python" hack/generate/documented_names.py >"$last/names.txt"
grep -vE '^ *(#|$)' charts/proxy-operator/values.yaml >"$last/default-values.yaml"
# The tests create the Namespace and the CRDs themselves.
jq --raw-input --slurp --join-output 'split("\n---\n")[] | select(test("(^|\n)kind: (?!Namespace\n|CustomResourceDefinition\n)")) | "---\n\(.)\n"' \
    manifests/install.yaml >"$last/install.yaml"
cp config/crd/*.yaml crates/crawl-api/released-crds
cp config/cloud-init/squid-per-lease.yaml "tests/released/$version"

KUBEBUILDER_ASSETS=$(hack/setup/prebuilt.sh)
export KUBEBUILDER_ASSETS
hack/generate/fleet-fixture.sh "tests/released/$version/fleet.json"
hack/generate/store-fixtures.sh "apiserver/tests/stores/$(git rev-parse --short=8 HEAD)"
