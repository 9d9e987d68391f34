#!/usr/bin/env bash
# Writes install.yaml, demo.yaml and sidecar-injection.yaml for the image IMAGE into target/dist.
set -euo pipefail
cd "$(dirname "$0")/../.."
. hack/release/shipped.sh

check_image IMAGE "${IMAGE:-}"
mkdir -p target/dist
for file in install.yaml demo.yaml; do
    sed -E "s|image: \"?proxy-operator:$version\"?\$|image: $IMAGE|; 1s|manifests/||" "manifests/$file" >"target/dist/$file"
    grep -qF "image: $IMAGE" "target/dist/$file" || fail "manifests/$file is not for version $version: run make manifests"
    echo "target/dist/$file"
done
sed "s|\"proxy-operator:$version\"|\"$IMAGE\"|; 1s|manifests/optional/||" manifests/optional/sidecar-injection.yaml \
    >target/dist/sidecar-injection.yaml
echo target/dist/sidecar-injection.yaml
