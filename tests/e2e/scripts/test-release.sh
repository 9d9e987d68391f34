#!/usr/bin/env bash
# Runs the Dockerfile's build command, releases to a registry on loopback, and uses each part of the release. The programs
# are not optimised, unless PROFILE=release.
set -euo pipefail
cd "$(dirname "$0")/../../.."
export PROFILE=${PROFILE:-dev}

readonly dir=target/test-release
. hack/release/shipped.sh
. hack/setup/tools.sh
. hack/lib/local-system.sh

# A folder outside the checkout, in which the parts of the release are used as a user would.
outside=$(mktemp -d)
finish() {
    local status=$?
    [ "$status" -eq 0 ] || show_logs
    [ ! -f "$dir/pids/registry" ] || stop_process "$dir/pids/registry"
    stop_all
    rm -rf "$outside"
    exit "$status"
}
trap finish EXIT

hack/setup/debian-packages.sh ca-certificates docker-registry jq skopeo tzdata
start_control_plane
use_devcluster_tools helm

step "The Dockerfile's build command"
# Take the first command of the RUN instruction, and let it write to a folder of ours instead of /image.
command=$(grep -oP '^RUN \Khack/\S+ /image' Dockerfile)
run "${command/% \/image/ $outside/dockerfile}"

step "Release"
registry=127.0.0.1:$(free_port)
image=$registry/team/proxy-operator:$version
echo "{version: 0.1, http: {addr: '$registry'}, storage: {filesystem: {rootdirectory: $outside/registry}}}" >"$dir/registry.yaml"
start registry docker-registry serve "$dir/registry.yaml"
wait_until 30 "the start of the registry" curl --fail "http://$registry/v2/"
run make release "REGISTRY=$registry/team"
(cd target/dist && sha256sum --check SHA256SUMS)
[ "$(wc -l <target/dist/SHA256SUMS)" = 8 ] || fail "SHA256SUMS should list two archives, three manifests, chart, wheel and npm package"

step "The pushed image has what the Dockerfile builds, and its programs need nothing else"
skopeo copy --quiet --src-tls-verify=false "docker://$image" "dir:$outside/pulled"
mkdir "$outside/root"
tar -xf "$outside/pulled/$(jq -r '.layers[0].digest | ltrimstr("sha256:")' "$outside/pulled/manifest.json")" -C "$outside/root"
run diff --recursive --no-dereference "$outside"/{dockerfile,root}
for program in "${image_programs[@]}"; do
    run unshare --map-root-user --root "$outside/root" "/usr/local/bin/$program" --version
done
skopeo inspect --config docker-archive:target/image/proxy-operator.tar | jq --exit-status '.config.User == "65532:65532"'

step "The pushed chart and the manifests name the pushed image"
helm template proxy-operator "oci://$registry/team/charts/proxy-operator" --version "$version" --plain-http >"$dir/chart.yaml"
for file in "$dir/chart.yaml" target/dist/{install,demo}.yaml; do
    found=$(sed -nE 's/^ +image: "?([^"]+)"?$/\1/p' "$file" | sort -u)
    [ "$found" = "$image" ] || fail "$file has the images $found"
done
grep -qF "\"$image\"" target/dist/sidecar-injection.yaml || fail "sidecar-injection.yaml has another image"
run "kubectl apply --dry-run=server -f target/dist/install.yaml >/dev/null"
if [[ $(kubectl get --raw /apis/admissionregistration.k8s.io/v1) = *mutatingadmissionpolicies* ]]; then
    run "kubectl apply --dry-run=server -f target/dist/sidecar-injection.yaml >/dev/null"
else
    echo "1 check skipped: applying sidecar-injection.yaml needs the pinned Kubernetes, which make control-plane compiles"
fi

step "A pool to lease from"
start_mock_cloud
start_operator "${mock_cloud_flags[@]}"
start_lease_apiserver
open_namespace default
run kubectl apply -f config/samples/proxypool.yaml
run kubectl wait --for=condition=Ready --timeout=2m proxypool eu

# lease_with FOLDER: takes a lease outside the checkout, with no plugins but those in the folder.
lease_with() {
    local path
    path=$1:$(dirname "$(command -v kubectl)")
    env --chdir="$outside" PATH="$path" kubectl create lease released --pool eu --wait 1m -o url | grep -q '^http://'
    env --chdir="$outside" PATH="$path" kubectl px lease renew released
    kubectl delete proxylease released
}

step "The plugins of the archive take a lease"
tar -xf target/dist/kubectl-px_*.tar.gz -C "$outside"
lease_with "$outside/kubectl-px_${version}_linux_$arch"

step "The plugins of cargo install take a lease"
# Install from a new repository with the present files, because the checkout may be shallow or have uncommitted changes.
git init --quiet "$outside/repository"
git --git-dir "$outside/repository/.git" add --all
git -C "$outside/repository" -c user.name=test -c user.email=test@example.com commit --quiet --no-gpg-sign --message test
env --chdir="$outside" cargo install --quiet --locked --git "file://$outside/repository" kubectl-px \
    --profile "$PROFILE" --root "$outside/cargo" --target-dir "$(realpath "$bin/..")"
lease_with "$outside/cargo/bin"

step "The wheel takes a lease"
python3 -m venv "$outside/venv"
"$outside/venv/bin/pip" install --quiet --disable-pip-version-check target/dist/*.whl
env --chdir="$outside" venv/bin/python -c '
from crawl_leases import lease
with lease("eu") as proxy:
    print(proxy.exit_ip)' | grep '^127\.'

step "The wheel fetches a page with its extra for curl_cffi"
wheel=$(echo target/dist/*.whl)
"$outside/venv/bin/pip" install --quiet --disable-pip-version-check "${wheel}[curl-cffi]"
env --chdir="$outside" venv/bin/python -c '
import sys
from crawl_leases.curl_cffi import LeaseSession
with LeaseSession("eu", wait=60) as session:
    print(session.get(f"http://{sys.argv[1]}/v2/").status_code)' "$registry" | grep -x 200

step "The npm package fetches a page through the forwarder of the archive"
mkdir "$outside/project"
echo '{}' >"$outside/project/package.json"
env --chdir="$outside/project" npm install --no-audit --no-fund "$PWD/target/dist/crawl-leases-$version.tgz" \
    "undici@$(jq -r .devDependencies.undici clients/js/package.json)"
env --chdir="$outside/project" "$outside/kubectl-px_${version}_linux_$arch/kubectl-px" lease hold --pool eu --forward -- node -e '
const fetch = require("crawl-leases/fetch").leaseFetch({ wait: 60 });
fetch("http://" + process.argv[1] + "/v2/").then((response) => console.log(response.status))' "$registry" | grep -x 200
