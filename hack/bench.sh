#!/usr/bin/env bash
# Runs the given benchmarks, or all: bench.sh [NAME ...]. See docs/benchmarks.md.
set -euo pipefail
cd "$(dirname "$0")/.."

step=./hack/step.sh
read -r -a flags <<<"${CARGO_FLAGS:---locked}"
[ "$#" -gt 0 ] || set -- autoscale closed-loop crawl creates read store fleet broad-crawl hostile-site

# Always select the same packages. With others, cargo enables other features and compiles the dependencies
# again.
for package in lease-apiserver proxy-operator mock-cloud aggregated-api; do
    flags+=(--package "$package")
done

targets=() in_rust=() in_python=()
for bench; do
    case $bench in
        creates) targets+=(--bin lease-apiserver --bin proxy-operator) ;;
        closed-loop | fleet) targets+=(--bin lease-apiserver --bin proxy-operator --bin mock-cloud) ;;
        autoscale) targets+=(--bin proxy-operator) ;;
        broad-crawl | hostile-site)
            in_python+=("$bench")
            continue
            ;;
        crawl | read | store) ;;
        *)
            echo "error: unknown benchmark $bench; the benchmarks are autoscale, closed-loop, crawl, creates, read, store, fleet, broad-crawl and hostile-site" >&2
            exit 2
            ;;
    esac
    targets+=(--bench "$bench")
    in_rust+=("$bench")
done

for bench in "${in_python[@]}"; do
    "$step" "Benchmark $bench" ./hack/with-local-system.sh -m crawling.bench "$bench" "${ROUNDS:-3}"
done
[ "${#in_rust[@]}" -gt 0 ] || exit 0

"$step" "Build release binaries" cargo build "${flags[@]}" --release "${targets[@]}"
for bench in "${in_rust[@]}"; do
    "$step" "Benchmark $bench" cargo bench "${flags[@]}" --bench "$bench"
done
