#!/usr/bin/env bash
# Checks that this commit can be released, and compiles nothing. TAG is its git tag, if it has one.
set -euo pipefail
cd "$(dirname "$0")/../.."
. hack/release/shipped.sh

[ "${TAG:-v$version}" = "v$version" ] || fail "TAG: it is $TAG, but Cargo.toml has version $version: tag v$version"
grep -qxF "version = \"$version\"" clients/python/pyproject.toml ||
    fail "clients/python/pyproject.toml: set the version to $version, as in Cargo.toml"
grep -qxF "  \"version\": \"$version\"," clients/js/package.json ||
    fail "clients/js/package.json: run npm version $version in that folder, as Cargo.toml has that version"
[ "$(grep -cxE "(version|appVersion): $version" charts/proxy-operator/Chart.yaml)" = 2 ] ||
    fail "charts/proxy-operator/Chart.yaml: set version and appVersion to $version, as in Cargo.toml"
hack/release/release_notes.py --tag "${TAG:-}" CHANGELOG.md "$version" >/dev/null
hack/generate/notices.py --check
