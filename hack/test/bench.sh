#!/usr/bin/env bash
# Runs the given benchmarks, or all: bench.sh [NAME ...]. See benches/README.md.
set -euo pipefail
cd "$(dirname "$0")/../.."
. hack/release/shipped.sh

step=./hack/lib/step.sh
read -r -a flags <<<"${CARGO_FLAGS:---locked}"
[ "$#" -gt 0 ] || set -- autoscale closed-loop crawl creates lists read fleet forwarder ordinary hostile-site rate-limit replicas fallback failures simulation comparison logins known-blocks control-plane plugin

# Sort the benchmarks by how they run. Those in_python are Python modules. Those of_image are Rust programs that measure
# the programs of our image. Those in_rust are release builds in the packages of the API server.
targets=() in_rust=() in_python=() of_image=() needs_image=false
for bench; do
    case $bench in
        creates) needs_image=true ;;
        ordinary | hostile-site | rate-limit | replicas | fallback | failures | simulation | comparison | logins | known-blocks | control-plane | plugin)
            in_python+=("$bench")
            continue
            ;;
        autoscale | closed-loop | fleet | forwarder | lists | soak)
            of_image+=("$bench")
            needs_image=true
            continue
            ;;
        crawl | read) ;;
        *)
            echo "error: unknown benchmark $bench; the benchmarks are autoscale, closed-loop, crawl, creates, lists, read, fleet, forwarder, soak, ordinary, hostile-site, rate-limit, replicas, fallback, failures, simulation, comparison, logins, known-blocks, control-plane and plugin" >&2
            exit 2
            ;;
    esac
    targets+=(--bench "$bench")
    in_rust+=("$bench")
done

# download_manuals FOLDER: gets the HTML pages for known-blocks from Debian's manuals. The packages are only unpacked,
# because installing them could upgrade the programs that they describe.
download_manuals() {
    mkdir -p "$1.part"
    (cd "$1.part" && apt-get download apache2-doc debian-handbook git-doc python-django-doc rust-doc sqlite3-doc)
    for package in "$1.part"/*.deb; do
        dpkg-deb --extract "$package" "$1.part"
    done
    mv "$1.part" "$1"
}

# Adds the simulated crawlers and devcluster to the programs of the image.
install_control_plane_programs() {
    local target=${CARGO_TARGET_DIR:-target}
    install_programs "$1" "${image_programs[@]}"
    cargo build "${flags[@]}" --release --package lease-client --example simulated_crawlers
    cargo build "${flags[@]}" --bin devcluster
    install "$target/release/examples/simulated_crawlers" "$target/debug/devcluster" "$1"
}

ulimit -n hard
for bench in "${in_python[@]}"; do
    module=(crawls.hostile_site "${ROUNDS:-3}")
    if [ "$bench" = rate-limit ]; then
        # This case has no crawler, and its 1,000 proxies would disturb the others.
        if [ "${RATE_LIMIT_BENCH_CASES:-idle-probes}" = idle-probes ]; then
            "$step" "Benchmark idle-probes" ./hack/lib/with-local-system.sh -m crawls.probes
            [ -z "${RATE_LIMIT_BENCH_CASES:-}" ] || continue
        fi
        ./hack/proxy-servers.sh haproxy nginx
        module=(crawls.rate_limit)
    elif [ "$bench" = replicas ]; then
        ./hack/proxy-servers.sh nginx
        module=(crawls.replicas)
    elif [ "$bench" = logins ]; then
        ./hack/proxy-servers.sh squid
        module=(crawls.logins)
    elif [ "$bench" = fallback ] || [ "$bench" = comparison ]; then
        module=("crawls.$bench")
    elif [ "$bench" = known-blocks ]; then
        manuals=$PWD/target/bench/manuals
        if [ ! -d "$manuals" ]; then download_manuals "$manuals"; fi
        module=(crawls.known_blocks "$manuals")
    elif [ "$bench" = control-plane ] || [ "$bench" = ordinary ]; then
        programs=${BENCH_PROGRAMS:-${CARGO_TARGET_DIR:-target}/bench/programs}
        [ -n "${BENCH_PROGRAMS:-}" ] || install_control_plane_programs "$programs"
        BENCH_PROGRAMS=$programs "$step" "Benchmark $bench" ./hack/lib/with-local-system.sh -m "crawls.${bench//-/_}"
        continue
    elif [ "$bench" = plugin ]; then
        LOCAL_SYSTEM_CLOUD=1 "$step" "Benchmark $bench" ./hack/lib/with-local-system.sh -m crawls.plugin
        continue
    elif [ "$bench" = failures ]; then
        # It starts its systems itself, because it may need a second one for the last release.
        PYTHONPATH=$PWD/clients/python/src:$PWD/testing:$PWD/benches \
            "$step" "Benchmark $bench" "$(hack/setup/python.sh)/python" -m crawls.failures
        continue
    elif [ "$bench" = simulation ]; then
        [ -n "${SIMULATED_SERVER:-}" ] || "$step" "Build the simulated server" cargo build "${flags[@]}" --example simulated_server
        PYTHONPATH=${BENCH_CLIENT_SOURCE:-clients/python/src}:testing:benches \
            "$step" "Benchmark $bench" "$(hack/setup/python.sh)/python" -m simulation
        continue
    fi
    "$step" "Benchmark $bench" ./hack/lib/with-local-system.sh -m "${module[@]}"
done

# These benchmarks measure the programs of the image, or those in the folder BENCH_PROGRAMS.
if "$needs_image"; then
    programs=${BENCH_PROGRAMS:-${CARGO_TARGET_DIR:-target}/bench/programs}
    [ -n "${BENCH_PROGRAMS:-}" ] || install_programs "$programs" "${image_programs[@]}"
    BENCH_PROGRAMS=$(realpath "$programs")
    export BENCH_PROGRAMS
fi

# These benchmarks do little work themselves, so they are built like the tests. In a release build, the test support would enable
# other features and compile the dependencies again.
for bench in "${of_image[@]}"; do
    selection=("$bench")
    [ "$bench" != lists ] || selection=(creates -- --lists)
    [ "$bench" != forwarder ] || ./hack/proxy-servers.sh squid tinyproxy
    "$step" "Benchmark $bench" cargo bench "${flags[@]}" --profile dev --bench "${selection[@]}"
done
[ "${#in_rust[@]}" -gt 0 ] || exit 0

# Always select the same packages. With others, cargo enables other features and compiles the dependencies
# again.
for package in lease-apiserver aggregated-api; do
    flags+=(--package "$package")
done
"$step" "Build release binaries" cargo build "${flags[@]}" --release "${targets[@]}"
for bench in "${in_rust[@]}"; do
    "$step" "Benchmark $bench" cargo bench "${flags[@]}" --bench "$bench"
done
