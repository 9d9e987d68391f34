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
repository_url=${REPOSITORY_URL:-}
repository_url=${repository_url%/}
[[ -z $repository_url || $repository_url =~ ^https?://[a-zA-Z0-9._:/-]+$ && $repository_url != *.git ]] ||
    fail "REPOSITORY_URL: name the repository's web page, like https://github.com/OWNER/NAME, or leave it out"
command -v skopeo >/dev/null || fail "install skopeo, which pushes the image"
command -v npm >/dev/null || fail "install Node.js with npm, which builds the npm package"
hack/release/check-source.sh

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
output=target/dist

# check_other_machines FOLDER: fails unless its files have this version, and give each Linux platform one image and the plugins.
check_other_machines() {
    local file name with_image other
    local pattern="^(kubectl-px|proxy-operator)_${version//./\\.}_(darwin|linux)_[a-z0-9]+\\.tar\\.gz\$"
    local archives=("$1"/*.tar.gz) images=("$1"/*.tar)
    [ -n "${archives[*]}${images[*]}" ] ||
        fail "MORE_ARCHIVES: name a folder with the results of make dist and make image, or leave it out"
    with_image=$([ -z "${images[*]}" ] || hack/release/join_images.py --version "$version" "${images[@]}")
    for other in $with_image; do
        [ "$other" != "$arch" ] || fail "MORE_ARCHIVES: remove the image for $arch, because this machine builds it"
        [ -f "$1/kubectl-px_${version}_linux_$other.tar.gz" ] ||
            fail "MORE_ARCHIVES: it has an image for $other, but no plugins: add the result of make dist on that machine"
    done
    for file in "${archives[@]}"; do
        name=${file##*/}
        [[ $name =~ $pattern ]] || fail "MORE_ARCHIVES: remove $name, which is no archive of make dist for version $version"
        [[ $name =~ _linux_([a-z0-9]+) ]] || continue
        other=${BASH_REMATCH[1]}
        [ "$other" = "$arch" ] || grep -qx "$other" <<<"$with_image" ||
            fail "MORE_ARCHIVES: it has $name, but no image for $other: add the result of make image on that machine"
    done
}

shopt -s nullglob
mkdir "$work/more"
if [ -n "${MORE_ARCHIVES:-}" ]; then
    check_other_machines "$MORE_ARCHIVES"
    # A copy, because the folder may be one that the builds below replace.
    cp "$MORE_ARCHIVES"/*.tar{,.gz} "$work/more"
fi
command -v helm >/dev/null || use_devcluster_tools helm

hack/release/image.sh
hack/release/join_images.py --version "$version" --output "$work/image" target/image/proxy-operator.tar "$work"/more/*.tar >/dev/null
hack/release/dist.sh >/dev/null
hack/release/install-yaml.sh >/dev/null
[ -z "${MORE_ARCHIVES:-}" ] || cp "$work"/more/*.tar.gz "$output"
hack/release/krew-manifest.sh "$output" "$repository_url" >"$output/px.yaml"
hack/release/release_notes.py --repository-url "$repository_url" CHANGELOG.md "$version" >target/release-notes.md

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
skopeo copy --all "${skopeo_flags[@]}" "oci:$work/image" "docker://$IMAGE"
helm push "${helm_flags[@]}" "$output/proxy-operator-$version.tgz" "oci://$registry/charts"
