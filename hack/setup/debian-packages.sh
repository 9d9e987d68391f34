#!/usr/bin/env bash
# Installs the Debian packages that are missing, and does not start their servers: debian-packages.sh NAME ...
set -euo pipefail

missing=()
for package; do
    dpkg-query --show --showformat='${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing+=("$package")
done
[ "${#missing[@]}" -gt 0 ] || exit 0

echo "These Debian packages are missing: ${missing[*]}" >&2
command -v apt-get >/dev/null
as_root() { if [ "$(id -u)" -eq 0 ]; then "$@"; else "${SUDO:-sudo}" "$@"; fi; }
as_root apt-get update -q
# Without the run level, the packages start their servers.
as_root env DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 apt-get install -q -y --no-install-recommends "${missing[@]}"
