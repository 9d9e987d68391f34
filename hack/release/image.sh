#!/usr/bin/env bash
# Builds the image into target/image/proxy-operator.tar, without a container engine. IMAGE is its name.
set -euo pipefail
cd "$(dirname "$0")/../.."
. hack/release/shipped.sh

image=${IMAGE:-proxy-operator:$version}
check_image IMAGE "$image"
rm -rf target/image
mkdir -p target/image
hack/release/image-root.sh target/image/root
hack/release/oci_archive.py --dockerfile Dockerfile --name "$image" --architecture "$arch" target/image/{root,proxy-operator.tar}
echo "target/image/proxy-operator.tar has the image $image"
