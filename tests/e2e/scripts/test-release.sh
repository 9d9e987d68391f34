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
    [ ! -f "$dir/pids/downloads" ] || stop_process "$dir/pids/downloads"
    stop_all
    rm -rf "$outside"
    exit "$status"
}
trap finish EXIT

case $arch in
    amd64) other_arch=arm64 other_system=aarch64-linux-gnu ;;
    *) other_arch=amd64 other_system=x86_64-linux-gnu ;;
esac
hack/setup/debian-packages.sh ca-certificates docker-registry "gcc-${other_system/_/-}" jq skopeo
start_control_plane
use_devcluster_tools helm

step "The Dockerfile's build command"
# Take the first command of the RUN instruction, and let it write to a folder of ours instead of /image.
command=$(grep -oP '^RUN \Khack/\S+ /image' Dockerfile)
run "${command/% \/image/ $outside/dockerfile}"

step "Stand-ins for what the other machines build"
# stand_in_image COMPILER ARCHITECTURE ARCHIVE: packs an image whose programs do nothing.
stand_in_image() {
    local root program
    root=$(mktemp -d -p "$outside")
    mkdir -p "$root/usr/local/bin" "$(dirname "$3")"
    for program in "${image_programs[@]}"; do
        "$1" -nostdlib -static -x c - -o "$root/usr/local/bin/$program" <<<'void _start(void) {}'
    done
    hack/release/oci_archive.py --dockerfile Dockerfile --name "proxy-operator:$version" --architecture "$2" "$root" "$3"
}
stand_in_image "$other_system-gcc" "$other_arch" "$outside/more/proxy-operator.tar"
for platform in "linux_$other_arch" darwin_arm64; do
    tar -czf "$outside/more/kubectl-px_${version}_$platform.tar.gz" LICENSE
done

registry=127.0.0.1:$(free_port)
image=$registry/team/proxy-operator:$version
echo "{version: 0.1, http: {addr: '$registry'}, storage: {filesystem: {rootdirectory: $outside/registry}}}" >"$dir/registry.yaml"
start registry docker-registry serve "$dir/registry.yaml"
wait_until 30 "the start of the registry" curl --fail "http://$registry/v2/"

step "Wrong parts are refused, and nothing is pushed"
# refused TEXT COMMAND ...: changes a copy of the other machines' files in $wrong with the command, and tries to release it.
wrong=$outside/wrong
refused() {
    rm -rf "$wrong"
    cp --recursive "$outside/more" "$wrong"
    "${@:2}"
    run_refused "$1" make release "REGISTRY=$registry/team" "MORE_ARCHIVES=$wrong"
}
refused "but its /usr/local/bin/kubectl-px is for $arch" stand_in_image gcc "$other_arch" "$wrong/proxy-operator.tar"
refused "remove the image for $arch" stand_in_image gcc "$arch" "$wrong/own.tar"
refused "no image for $other_arch" rm "$wrong/proxy-operator.tar"
refused "but no plugins" rm "$wrong/kubectl-px_${version}_linux_$other_arch.tar.gz"
refused "no archive of make dist for version $version" touch "$wrong/kubectl-px_0.0.1_darwin_arm64.tar.gz"
curl --silent --fail "http://$registry/v2/_catalog" | jq --exit-status '.repositories == []'

step "Release"
# This server has the files at the addresses that GitHub gives them.
downloads_port=$(free_port)
repository_url=http://127.0.0.1:$downloads_port
mkdir -p "$dir/downloads/releases/download"
ln -s "$PWD/target/dist" "$dir/downloads/releases/download/v$version"
start downloads python3 -m http.server --bind 127.0.0.1 --directory "$dir/downloads" "$downloads_port"
wait_until 30 "the start of the server for downloads" curl --fail "$repository_url"
run make release "REGISTRY=$registry/team" "MORE_ARCHIVES=$outside/more" "REPOSITORY_URL=$repository_url"
(cd target/dist && sha256sum --check SHA256SUMS)
[ "$(wc -l <target/dist/SHA256SUMS)" = 11 ] || fail "SHA256SUMS should list four archives, four manifests, chart, wheel and npm package"
[ -s target/release-notes.md ] || fail "the release has no notes"

step "One name gives each platform its image"
# pull ARCHITECTURE FOLDER: unpacks the image that a node with this architecture gets.
pull() {
    skopeo copy --quiet --src-tls-verify=false --override-arch "$1" "docker://$image" "dir:$2.pulled"
    mkdir "$2"
    tar -xf "$2.pulled/$(jq -r '.layers[0].digest | ltrimstr("sha256:")' "$2.pulled/manifest.json")" -C "$2"
}
root=$outside/root
pull "$arch" "$root"
pull "$other_arch" "$outside/other-root"
# These tools read only their own architecture.
"$other_system-objdump" --disassemble "$outside/other-root/usr/local/bin/proxy-operator" | grep '<_start>'

step "The pushed image has what the Dockerfile builds, and its programs need nothing else"
run diff --recursive --no-dereference "$outside/dockerfile" "$root"
for program in "${image_programs[@]}"; do
    run unshare --map-root-user --root "$root" "/usr/local/bin/$program" --version
done
skopeo inspect --config docker-archive:target/image/proxy-operator.tar | jq --exit-status '.config.User == "65532:65532"'

step "The image and the archives have the notices"
# check_notices FOLDER
check_notices() {
    cmp LICENSE "$1/LICENSE"
    cmp hack/release/NOTICES-crates.txt "$1/NOTICES-crates.txt"
    grep -q 'The Rust Project Developers' "$1/NOTICES-rust.html" || fail "$1 lacks the notices of Rust's standard library"
}
check_notices "$root/usr/share/doc/proxy-operator"
for name in {kubectl-px,proxy-operator}_"${version}_linux_$arch"; do
    tar -xf "target/dist/$name.tar.gz" -C "$outside"
    check_notices "$outside/$name"
done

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

step "A pool to lease from, with the operator in the image's root"
start_mock_cloud
mkdir -p "$root/$dir"
cp --recursive "$dir"/{echo,providers.yaml} "$root/$dir"
kubeconfig_with_token "$root/$dir/operator.kubeconfig" "$(kubectl create token proxy-operator -n proxy-operator)"
start proxy-operator unshare --map-root-user --root "$root" /usr/local/bin/proxy-operator --kubeconfig "$dir/operator.kubeconfig" \
    --leader-elect-namespace proxy-operator --bind-address "127.0.0.1:$(free_port)" "${mock_cloud_flags[@]}"
start_lease_apiserver
open_namespace default
run kubectl apply -f config/samples/proxypool.yaml
run kubectl wait --for=condition=Ready --timeout=2m proxypool eu

step "The image knows the time zones that Ubuntu and Debian no longer install"
[ ! -e "$root/usr/share/zoneinfo" ] || fail "the image has the time zones of this machine"
kubectl apply -f - <<'END'
apiVersion: autoscale.example.com/v1alpha1
kind: AutoScaler
metadata:
  name: eu
spec:
  targetRef: {apiVersion: crawl.example.com/v1alpha1, kind: ProxyPool, name: eu}
  minReplicas: 3
  maxReplicas: 5
  dryRun: true
  metrics:
  - {name: leases, type: LeaseDemand, poolRef: {name: eu}, targetPerReplica: 2}
  floors:
  - {minReplicas: 4, schedule: 0 8 * * *, durationSeconds: 3600, timeZone: US/Eastern}
  - {minReplicas: 4, schedule: 0 8 * * *, durationSeconds: 3600, timeZone: Asia/Calcutta}
END
run kubectl wait --for=condition=FloorsValid --timeout=2m autoscaler eu

# lease_with FOLDER: takes a lease outside the checkout, with no plugins but those in the folder.
lease_with() {
    local path
    path=$1:$(dirname "$(command -v kubectl)")
    env --chdir="$outside" PATH="$path" kubectl create lease released --pool eu --wait 1m -o url | grep -q '^http://'
    env --chdir="$outside" PATH="$path" kubectl px lease renew released
    kubectl delete proxylease released
}

step "The plugins of the archive take a lease"
lease_with "$outside/kubectl-px_${version}_linux_$arch"

step "krew installs the plugin, and the commands of its caveats add the other two"
GOBIN=$PWD/target/tools go install sigs.k8s.io/krew/cmd/krew@v0.4.3
export KREW_ROOT=$outside/krew
# Without this variable, or with --manifest-url in place of --manifest, krew would connect to GitHub.
KREW_NO_UPGRADE_CHECK=1 PATH=$KREW_ROOT/bin:$PATH target/tools/krew install --manifest target/dist/px.yaml 2>&1 | tee "$dir/krew.txt"
check_notices "$KREW_ROOT/store/px/v$version"
grep -o 'ln -s.*' "$dir/krew.txt" | sh -ex
lease_with "$KREW_ROOT/bin"
env PATH="$KREW_ROOT/bin" "$(command -v kubectl)" __complete px doctor e | grep -x eu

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
