#!/usr/bin/env bash
# Installs the Debian packages that some tests need: proxy servers, Prometheus, a browser, libnss-wrapper, which gives dante its
# users, and iproute2 for pods. Does not start them.
#
# With --optional outside CI, it uses no sudo, and succeeds even if it cannot install them. The tests then report what they lack.
set -euo pipefail

packages=(curl dante-server iproute2 jq libnss-wrapper microsocks openssl prometheus squid tinyproxy)
# Ubuntu has Chromium only as a snap.
grep -qsx ID=ubuntu /etc/os-release || packages+=(chromium)

install=$(dirname "$0")/debian-packages.sh
if [ "${1:-}" != --optional ] || [ "${CI:-}" = true ]; then
    exec "$install" "${packages[@]}"
fi
SUDO=false "$install" "${packages[@]}" ||
    echo "Some tests need these packages. hack/proxy-servers.sh installs them with sudo and apt-get." >&2
