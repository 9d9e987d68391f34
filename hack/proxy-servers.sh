#!/usr/bin/env bash
# Installs the Debian packages that some tests need: proxy servers, Prometheus, a browser, libnss-wrapper, which gives dante its
# users, and iproute2 for pods. Does not start them.
#
# With --optional, it uses sudo only in CI, and succeeds even if it cannot install them. The tests then report what they lack.
set -euo pipefail

packages=(curl dante-server iproute2 libnss-wrapper microsocks openssl prometheus squid tinyproxy)
# Ubuntu has Chromium only as a snap.
grep -qsx ID=ubuntu /etc/os-release || packages+=(chromium)
missing=()
for package in "${packages[@]}"; do
    dpkg-query --show --showformat='${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing+=("$package")
done
[ "${#missing[@]}" -gt 0 ] || exit 0

mode=${1:-}
as_root() {
    if [ "$(id -u)" -eq 0 ]; then
        "$@"
    elif [ "$mode" != --optional ] || [ "${CI:-}" = true ]; then
        sudo "$@"
    else
        return 1
    fi
}
# Without the run level, the packages start their servers.
if command -v apt-get >/dev/null && as_root apt-get update -q &&
    as_root env DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 apt-get install -q -y --no-install-recommends "${missing[@]}"; then
    exit 0
fi
echo "Some tests need these Debian packages: ${missing[*]}. hack/proxy-servers.sh installs them with sudo and apt-get." >&2
[ "$mode" = --optional ]
