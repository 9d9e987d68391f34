#!/usr/bin/env bash
# Builds the programs and writes all files of the image into a new folder: image-root.sh FOLDER
#
# The Dockerfile and `make image` both run this. PROFILE is the cargo profile (default: release).
set -euo pipefail
root=$(realpath -m "${1:?usage: image-root.sh FOLDER}")
cd "$(dirname "$0")/../.."
. hack/release/shipped.sh
umask 022

packages=(ca-certificates "libc6:$arch" "libgcc-s1:$arch")
dpkg-query --status "${packages[@]}" >/dev/null ||
    fail "the image gets ${packages[*]} from this machine: install them on Debian or Ubuntu, or use docker build"
# Older versions load further libraries to look up a host name.
dpkg --compare-versions "$(getconf GNU_LIBC_VERSION | cut -d ' ' -f 2)" ge 2.34 ||
    fail "the image needs glibc 2.34 (Debian 12, Ubuntu 22.04) or newer: use docker build on this machine"
mkdir "$root"

CARGO_BUILD_JOBS=$(hack/lib/compiler-jobs.sh)
export CARGO_BUILD_JOBS
install_programs "$root/usr/local/bin" "${image_programs[@]}"
install_licences "$root/usr/share/doc/proxy-operator"

cd "$root"
copy_libraries .
mkdir -p etc/ssl/certs var/lib/dpkg/status.d home/nonroot
mkdir --mode=1777 tmp
# Bundle only the public CAs, because the bundle in /etc/ssl also has those that were added to this machine. `awk 1` is
# a `cat` that ends each file with a newline.
awk 1 /usr/share/ca-certificates/mozilla/*.crt >etc/ssl/certs/ca-certificates.crt
echo 'nonroot:x:65532:65532::/home/nonroot:/sbin/nologin' >etc/passwd
echo 'nonroot:x:65532:' >etc/group
echo 'hosts: files dns' >etc/nsswitch.conf
# Do not add /usr/share/zoneinfo. The programs would prefer it to their own time zones, and it may lack names such as US/Eastern.

# The licences of the packages, and their versions where vulnerability scanners look for them.
cp --dereference /etc/os-release etc/
for package in "${packages[@]}"; do
    install -D --mode=644 {/,}"usr/share/doc/${package%:*}/copyright"
    dpkg-query --status "$package" >"var/lib/dpkg/status.d/${package%:*}"
done
