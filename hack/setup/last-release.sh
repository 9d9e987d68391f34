#!/usr/bin/env bash
# Prints a folder with the clients of the last release: `bin/kubectl-px`, and the Python package in `python`.
# Builds them from the git history into the user's cache folder if they are not there, which takes several minutes.
set -euo pipefail
cd "$(dirname "$0")/../.."
. hack/setup/tools.sh

commit=$(<tests/released/last/commit)
folder=$cache/release-$commit

mkdir -p "$cache"
exec 9>"$folder.lock"
flock 9
if [ ! -f "$folder/complete" ]; then
    if ! git cat-file -e "$commit"; then
        echo "error: this clone lacks $commit, the commit of the last release; run git fetch --unshallow" >&2
        exit 1
    fi
    echo "building the clients of the last release" >&2
    rm -rf "$folder"
    mkdir -p "$folder/source" "$folder/bin"
    git archive "$commit" | tar --extract --directory "$folder/source"
    # In that folder, rustup takes the release's own toolchain.
    (cd "$folder/source" && cargo build --locked --quiet --package kubectl-px --bin kubectl-px --target-dir target) >&2
    mv "$folder/source/target/debug/kubectl-px" "$folder/bin"
    mv "$folder/source/clients/python/src" "$folder/python"
    rm -rf "$folder/source"
    touch "$folder/complete"
fi
echo "$folder"
