#!/usr/bin/env bash
# Prints a `node_modules` folder with the packages of a package-lock.json: node-modules.sh [FOLDER]
# The default is hack/setup/node, with Prism, a rate limiter, and what the examples of the docs import.
# Installs them into the user's cache folder if they are not there.
set -euo pipefail
source=${1:-hack/setup/node}
cd "$(dirname "$0")/../../$source"

key=$(cat package.json package-lock.json | sha256sum | cut -c1-12)
cache=${PROXY_OPERATOR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/proxy-operator}
folder=$cache/node-$key

mkdir -p "$cache"
exec 9>"$folder.lock"
flock 9
if [ ! -f "$folder/complete" ]; then
    echo "installing the npm packages of $source/package-lock.json" >&2
    mkdir -p "$folder"
    cp package.json package-lock.json "$folder"
    env --chdir="$folder" npm ci --ignore-scripts --no-audit --no-fund >&2
    touch "$folder/complete"
fi
echo "$folder/node_modules"
