#!/usr/bin/env bash
# Builds a release into target/dist, and then pushes its image and chart to REGISTRY. See docs/contributing/releasing.md.
set -euo pipefail
cd "$(dirname "$0")/../.."
. hack/release/shipped.sh
. hack/setup/tools.sh

registry=${REGISTRY:-}
registry=${registry%/}
[[ ${registry%%/*} =~ [.:]|^localhost$ ]] ||
    fail "REGISTRY: name the host to push to, as in make release REGISTRY=registry.example.com/team"
[ -z "${IMAGE:-}" ] || fail "IMAGE: leave it out. The image of a release is REGISTRY/proxy-operator:$version"
export IMAGE=$registry/proxy-operator:$version
check_image REGISTRY "$IMAGE"
[ "${TAG:-v$version}" = "v$version" ] || fail "TAG: it is $TAG, but Cargo.toml has version $version: tag v$version"
grep -qxF "version = \"$version\"" clients/python/pyproject.toml ||
    fail "clients/python/pyproject.toml: set the version to $version, as in Cargo.toml"
grep -qxF "  \"version\": \"$version\"," clients/js/package.json ||
    fail "clients/js/package.json: run npm version $version in that folder, as Cargo.toml has that version"
[ "$(grep -cxE "(version|appVersion): $version" charts/proxy-operator/Chart.yaml)" = 2 ] ||
    fail "charts/proxy-operator/Chart.yaml: set version and appVersion to $version, as in Cargo.toml"
[ -z "${MORE_ARCHIVES:-}" ] || compgen -G "$MORE_ARCHIVES/*.tar.gz" >/dev/null ||
    fail "MORE_ARCHIVES: name a folder with .tar.gz files, or leave it out"
command -v skopeo >/dev/null || fail "install skopeo, which pushes the image"
command -v npm >/dev/null || fail "install Node.js with npm, which builds the npm package"
command -v helm >/dev/null || use_devcluster_tools helm

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
output=target/dist

hack/release/image.sh
hack/release/dist.sh >/dev/null
hack/release/install-yaml.sh >/dev/null
[ -z "${MORE_ARCHIVES:-}" ] || cp "$MORE_ARCHIVES"/*.tar.gz "$output"

cp --recursive charts/proxy-operator "$work/chart"
sed -i "s|^  repository: proxy-operator\$|  repository: ${IMAGE%:*}|" "$work/chart/values.yaml"
helm package "$work/chart" --destination "$output"

# A copy, because setuptools leaves files beside the source.
mkdir "$work/python"
cp --recursive clients/python/{pyproject.toml,README.md,src} LICENSE "$work/python"
python3 -m venv "$work/venv"
"$work/venv/bin/pip" wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$output" "$work/python"

hack/lib/npm-in-package.sh pack --loglevel=warn --pack-destination "$PWD/$output"

(cd "$output" && rm SHA256SUMS && sha256sum -- * >"$work/SHA256SUMS")
tee "$output/SHA256SUMS" <"$work/SHA256SUMS"

# As for Docker, a registry on loopback needs no TLS.
skopeo_flags=() helm_flags=()
if [[ $registry =~ ^(localhost|127\.0\.0\.1)([:/]|$) ]]; then
    skopeo_flags=(--dest-tls-verify=false) helm_flags=(--plain-http)
fi
skopeo copy "${skopeo_flags[@]}" oci-archive:target/image/proxy-operator.tar "docker://$IMAGE"
helm push "${helm_flags[@]}" "$output/proxy-operator-$version.tgz" "oci://$registry/charts"
