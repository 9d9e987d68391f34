#!/usr/bin/env bash
# Runs npm in a copy of clients/js that has its development tools: npm-in-package.sh ARGUMENT ...
# The checkout stays clean, and several of these can run at once.
set -euo pipefail
cd "$(dirname "$0")/../.."

modules=$(hack/setup/node-modules.sh clients/js)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
package=$work/clients/js
mkdir -p "$package"
cp --recursive clients/js/{*.json,LICENSE,README.md,src,test} "$package"
ln -s "$modules" "$package/node_modules"
# The tests read the cases that all clients share.
ln -s "$PWD/config" "$PWD/testing" "$work"
env --chdir="$package" npm --no-update-notifier "$@"
