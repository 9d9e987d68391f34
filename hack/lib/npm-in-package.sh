#!/usr/bin/env bash
# Runs npm in a copy of clients/js that has its development tools: npm-in-package.sh ARGUMENT ...
# The checkout stays clean, and several of these can run at once.
set -euo pipefail
cd "$(dirname "$0")/../.."

modules=$(hack/setup/node-modules.sh clients/js)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp --recursive clients/js/{*.json,LICENSE,README.md,src} "$work"
ln -s "$modules" "$work/node_modules"
env --chdir="$work" npm --no-update-notifier "$@"
