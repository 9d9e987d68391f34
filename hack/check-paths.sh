#!/usr/bin/env bash
# Checks that the files that the docs name exist: paths in backticks, and relative links. Also checks the pages of
# docs/ that other files name.
set -euo pipefail
cd "$(dirname "$0")/.."

# Prints FILE:PATH for each path. A changelog may name files that were deleted later.
named_paths() {
    local folders='\.ci|apiserver|benches|config|crates|docs|examples|hack|src|testing|tests'
    git grep -oE "\`($folders)/[^\` ]+" -- '*.md' ':!CHANGELOG.md' | tr -d '`'
    git grep -oE '\]\([^):#]+[)#]' -- '*.md' | sed -E 's/\]\(|[)#]$//g'
    git grep -IoE '\bdocs/[a-z/-]+\.md' -- ':!*.md'
}

failed=0
while IFS=: read -r file path; do
    # A part in capitals stands for any name, such as CLOUD. compgen takes every path with a final slash for a folder.
    pattern=$(sed -E 's#/[A-Z]+(/|$)#/*\1#g; s#/$##' <<<"$path")
    if ! compgen -G "$pattern" >/dev/null && ! compgen -G "$(dirname "$file")/$pattern" >/dev/null; then
        echo "error: $file names $path, which does not exist" >&2
        failed=1
    fi
done < <(named_paths)
exit "$failed"
