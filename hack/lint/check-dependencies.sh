#!/usr/bin/env bash
# Checks the dependencies of our packages: which of ours they may use, banned crates, and features.
set -euo pipefail
cd "$(dirname "$0")/../.."

failed=0

# Prints the names of our packages that a package depends on.
own_dependencies() {
    cargo tree --quiet --locked --package "$1" --edges normal --prefix none --format '{p}' |
        awk '{print $1}' | sort -u |
        grep -xE 'aggregated-api|autoscaler|bench-support|controller-kit|providers|crawl-api|devcluster|fake-clouds|forwarder|kubectl-px|lease-apiserver|lease-client|mock-cloud|proxy-dial|proxy-list|proxy-operator|replay|runtime-kit|scaling' |
        grep -vx "$1" || true
}

# allow PACKAGE [DEPENDENCY ...]: of our packages, it may depend on these only.
allow() {
    local package=$1 found
    shift
    found=$(own_dependencies "$package")
    for dependency in $found; do
        if [[ " $* " != *" $dependency "* ]]; then
            echo "error: $package must not depend on $dependency" >&2
            failed=1
        fi
    done
}

allow crawl-api scaling
allow runtime-kit
allow scaling
allow aggregated-api runtime-kit
allow devcluster
allow bench-support devcluster runtime-kit
allow mock-cloud runtime-kit
allow fake-clouds mock-cloud runtime-kit
allow proxy-dial crawl-api scaling
allow proxy-list crawl-api runtime-kit scaling
allow replay crawl-api runtime-kit scaling
allow lease-client crawl-api runtime-kit scaling
allow forwarder crawl-api lease-client proxy-dial runtime-kit scaling
allow kubectl-px crawl-api forwarder lease-client proxy-dial proxy-list replay runtime-kit scaling
allow controller-kit crawl-api runtime-kit scaling
allow providers crawl-api mock-cloud runtime-kit scaling
allow autoscaler controller-kit crawl-api runtime-kit scaling
allow lease-apiserver aggregated-api crawl-api runtime-kit scaling
allow proxy-operator autoscaler controller-kit crawl-api mock-cloud providers proxy-dial proxy-list replay runtime-kit scaling

# A module of aggregated-api uses only itself and those before it in this list.
modules=(error names shares options codec schema store auth admission registry replicas http server)
for user in "${!modules[@]}"; do
    for used in "${modules[@]:user+1}"; do
        module=crates/aggregated-api/src/${modules[user]}
        found=$(grep -rsnE "^[^/]*\bcrate::$used\b" "$module" "$module.rs" || true)
        if [ -n "$found" ]; then
            echo "error: ${modules[user]} must not use $used: $found" >&2
            failed=1
        fi
    done
done

python3 hack/lint/layers.py || failed=1

# Prints the names of the packages that cargo selects with these flags.
selected_packages() {
    cargo tree --quiet --locked "$@" --depth 0 --prefix none --format '{p}' | awk 'NF {print $1}' | sort
}

# Plain `cargo build` and `cargo test` would silently leave out a package that is no default member.
for package in $(comm -23 <(selected_packages --workspace) <(selected_packages)); do
    echo "error: plain cargo leaves out $package; add its folder to default-members in Cargo.toml" >&2
    failed=1
done

# crawl-api has only types, and scaling only decides: no runtime and no client.
for package in crawl-api scaling; do
    if cargo tree --quiet --locked --package "$package" --edges normal --prefix none --format '{p}' |
        awk '{print $1}' | grep -xE 'tokio|hyper|kube-client' >&2; then
        echo "error: $package must not depend on a runtime or a client" >&2
        failed=1
    fi
done

# Crawlers compile lease-client, so it must not bring the parts of a server with it.
if cargo tree --quiet --locked --package lease-client --edges normal,build --prefix none --format '{p}' |
    awk '{print $1}' | sort -u | grep -xE 'axum|clap|prometheus|rcgen|tracing-subscriber' >&2; then
    echo "error: lease-client must not depend on these; use them only behind the feature server of runtime-kit" >&2
    failed=1
fi

if cargo tree --quiet --locked --package proxy-operator --package lease-apiserver --package kubectl-px --edges normal \
    --prefix none --format '{p} {f}' | grep -E '^tokio .*test-util' >&2; then
    echo "error: a shipped program has tokio's feature test-util; enable it in [dev-dependencies] only" >&2
    failed=1
fi

# Prints the direct dependencies with their features, except the one that only tests have.
direct_features() {
    cargo tree --quiet --locked "$@" --depth 1 --no-dedupe --edges normal,build,dev --prefix none --format '{p} {f}' |
        sed 's/,test-util//' | sort -u
}

# In a build of the whole workspace, a package could use a feature that only another package enables, and would not
# compile alone. If its dependencies have the same features alone, this cannot happen. crawl-api is an exception, because
# it uses kube without the client, and so is lease-client, which uses runtime-kit without the server. `make test-all`
# compiles these two alone.
workspace_features=$(direct_features --workspace)
for package in aggregated-api autoscaler bench-support controller-kit providers devcluster fake-clouds forwarder kubectl-px lease-apiserver mock-cloud proxy-dial proxy-list proxy-operator replay runtime-kit; do
    different=$(comm -23 <(direct_features --package "$package") <(echo "$workspace_features"))
    while read -r name version features; do
        [ -n "$name" ] || continue
        echo "error: $package alone has fewer features of $name; enable all of these in [workspace.dependencies]:" >&2
        echo "  alone:     $features" >&2
        echo "  workspace: $(grep "^$name $version " <<<"$workspace_features" | head -n 1 | cut -d ' ' -f 3)" >&2
        failed=1
    done <<<"$different"
done

for banned in ring openssl-sys serde_yaml; do
    if cargo tree --quiet --locked --workspace --edges all --invert "$banned" 2>/dev/null | grep -q .; then
        echo "error: $banned is in the dependency tree:" >&2
        cargo tree --quiet --locked --workspace --edges all --invert "$banned" >&2
        failed=1
    fi
done

exit "$failed"
