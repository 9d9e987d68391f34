#!/usr/bin/env bash
# Checks that need no running system. In CI, a missing tool is an error.
set -euo pipefail
cd "$(dirname "$0")/../.."

step=./hack/lib/step.sh

# optional TOOL TITLE COMMAND ...: runs the command, or skips it outside CI if TOOL is not installed.
optional() {
    local tool=$1 title=$2
    shift 2
    if command -v "$tool" >/dev/null; then
        "$step" "$title" "$@"
    elif [ "${CI:-}" = true ]; then
        echo "error: $tool is missing; .ci/run installs it" >&2
        exit 1
    else
        echo "==> $title: skipped, $tool is not installed (see CONTRIBUTING.md)"
    fi
}

"$step" "Format" cargo fmt --all --check
"$step" "Clippy" cargo clippy --locked --all-targets -- -D warnings
"$step" "Docs" env RUSTDOCFLAGS="-D warnings" cargo doc --locked --no-deps --document-private-items --quiet
"$step" "Dependencies and their features" ./hack/lint/check-dependencies.sh
"$step" "Notices of the crates" ./hack/generate/notices.py --check
optional typos "Spelling" typos
optional shellcheck "Shell scripts" shellcheck .ci/run hack/*.sh hack/*/*.sh tests/e2e/*.sh tests/e2e/*/*.sh tests/e2e/*/*/*.sh
optional yamllint "YAML" yamllint --strict config
optional ruff "Python client" ruff check clients/python
optional ruff "Format of the Python client" ruff format --check clients/python
optional mypy "Types of the Python client" env --chdir=clients/python mypy
optional lint-imports "Layers of the Python client" env --chdir=clients/python PYTHONPATH=src lint-imports --no-cache
optional ruff "Tests and benchmarks in Python" ruff check benches testing tests/e2e
optional ruff "Format of the tests and benchmarks" ruff format --check benches testing tests/e2e
optional mypy "Types of the simulation" env --chdir=benches/simulation mypy
optional ruff "Python scripts" ruff check hack
optional ruff "Format of the Python scripts" ruff format --check hack
mapfile -t scripts < <(ruff check --show-files hack tests/e2e/scripts 2>/dev/null | grep '\.py$' | grep -v '/test_[^/]*$')
optional mypy "Types of the Python scripts" env MYPYPATH=clients/python/src mypy --strict "${scripts[@]}"
optional ruff "Program of the machines" ruff check --target-version py39 config/cloud-init
optional ruff "Format of the machines' program" ruff format --check --target-version py39 config/cloud-init
optional mypy "Types of the machines' program" mypy --strict config/cloud-init/lease-logins.py
optional npm "Format, lints and types of the npm package" ./hack/lib/npm-in-package.sh run --silent lint
optional actionlint "Workflows" actionlint
if command -v cargo-deny >/dev/null; then
    "$step" "Licences and sources" cargo deny --locked check bans licenses sources
fi
