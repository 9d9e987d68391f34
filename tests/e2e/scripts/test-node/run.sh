#!/usr/bin/env bash
# Tests what we ship in QEMU guests: run.sh [PART ...]. A part is `chart`, `built-in` or a cloud-init template. See CONTRIBUTING.md.
set -euo pipefail
cd "$(dirname "$0")/../../../.."
. hack/release/shipped.sh
. hack/setup/tools.sh

parts=(chart built-in built-in-debian13 squid squid-per-lease squid-per-lease-debian13 squid-allowlist tinyproxy dante dante-ipv6)
# No distribution has a package of gost.
! command -v gost >/dev/null || parts+=(gost)
[ "$#" -gt 0 ] || set -- "${parts[@]}"
for part; do
    [[ " ${parts[*]} " = *" $part "* ]] || fail "PARTS: there is no part $part; choose from ${parts[*]}"
done
[ "$arch" = amd64 ] || fail "the guest is for amd64: run this on such a machine"
[ "$(id -u)" -eq 0 ] || fail "run this as root, who may create the guest's disk and network"

hack/setup/debian-packages.sh curl dpkg-dev e2fsprogs genisoimage iproute2 jq mmdebstrap debian-archive-keyring openssl \
    qemu-system-x86
use_devcluster_tools etcd kube-apiserver kube-controller-manager kubectl helm
use_conda_tools kubernetes-node=1.34.3 kubernetes-server=1.34.3 coredns=1.8.4
guest_version=$(cat tests/e2e/scripts/test-node/build-guest.sh "$(command -v kubelet)" | sha256sum | cut -c1-12)
make image IMAGE="proxy-operator:$version"
cargo build --locked --quiet --bin fake-gce

# The network namespace has no route out, and all processes end with the PID namespace.
trap 'exit 130' INT
failed=()
for part; do
    debian=bookworm
    [[ $part != *-debian13 ]] || debian=trixie
    export GUEST=$cache/guest-$debian-$guest_version
    [ -d "$GUEST" ] || hack/lib/step.sh "Build the guest $debian" tests/e2e/scripts/test-node/build-guest.sh "$GUEST" "$debian"
    script=tests/e2e/scripts/test-node/template.sh
    [ "$part" != chart ] || script=tests/e2e/scripts/test-node/chart.sh
    [[ $part != built-in* ]] || script=tests/e2e/scripts/test-node/built-in.sh
    hack/lib/step.sh "$part" timeout --foreground --signal=KILL 45m unshare --net --pid --kill-child --mount-proc "$script" "$part" ||
        failed+=("$part")
done
echo "$(($# - ${#failed[@]})) passed, ${#failed[@]} failed"
[ "${#failed[@]}" = 0 ] || fail "these parts failed: ${failed[*]}"
