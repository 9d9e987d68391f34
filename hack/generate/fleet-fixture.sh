#!/usr/bin/env bash
# Lets the operator of this checkout run the pools of fleet-fixture.yaml, and saves the objects that it leaves behind:
# fleet-fixture.sh FILE. tests/integration/upgrade.rs starts later operators on them.
set -Eeuo pipefail
out=${1:?usage: fleet-fixture.sh FILE}
cd "$(dirname "$0")/../.."

dir=$(mktemp -d)
# shellcheck source=hack/lib/local-system.sh
source hack/lib/local-system.sh
trap '[ ! -f "$dir/pids/fake-gce" ] || stop_process "$dir/pids/fake-gce"; stop_all; rm -rf "$dir"' EXIT
trap show_logs ERR
mkdir "$dir/logs" "$dir/pids"

# Starts a fake Compute Engine, and adds it to the operator's providers.
start_gce() {
    local url
    start fake-gce "$bin/fake-gce" --proxy-port 3128
    wait_until 120 "the start of fake-gce" grep 'listening on' "$dir/logs/fake-gce.log"
    url=$(sed -n 's/^listening on //p' "$dir/logs/fake-gce.log")
    jq --null-input --arg url "$url" \
        '{type: "authorized_user", client_id: "id", client_secret: "secret", refresh_token: "refresh", token_uri: "\($url)/fake/token"}' \
        >"$dir/gce.json"
    cat >>"$dir/providers.yaml" <<YAML
- {name: gcp, type: gcp, gcp: {project: p-1, zones: [europe-west1-b], credentialsFile: $dir/gce.json, endpoint: "$url"}}
YAML
}

# The vendor's proxy is an instance of the mock cloud that no operator owns.
create_list() {
    local instances=http://127.0.0.1:$cloud_port/v1/zones/local-a/instances id
    id=$(curl --silent --fail "$instances" --json '{"name": "vendor", "port": 3128, "auth": {"username": "me", "password": "listed"}}' |
        jq --raw-output .instance.id)
    vendor_address() { curl --silent --fail "$instances/$id" | jq --exit-status --raw-output .ip; }
    wait_until 120 "the vendor's proxy" vendor_address
    kubectl create -n fleet secret generic list --from-literal="proxies=http://me:listed@$(vendor_address):3128"
    kubectl label -n fleet secret list crawl.example.com/proxy-list=true
}

create_secrets() {
    local template
    for template in squid squid-per-lease; do
        kubectl create -n fleet secret generic "$template" --from-file="cloud-init=config/cloud-init/$template.yaml"
        kubectl label -n fleet secret "$template" crawl.example.com/cloud-init=true
    done
    kubectl create -n fleet secret generic login --from-literal=username=me --from-literal=password=first
    kubectl annotate -n fleet secret login 'crawl.example.com/allowed-hosts=*'
}

# print_objects RESOURCE: prints each object on a line, without the metadata that a server sets.
print_objects() {
    echo "  \"${1#proxy}\": ["
    kubectl get -n fleet "$1" -o json |
        jq --compact-output '.items[] | del(.metadata | .creationTimestamp, .generation, .namespace, .resourceVersion, .uid)' |
        sed 's/^/    /; $!s/$/,/'
    printf '  ]'
}

start_built_control_plane
kubectl create namespace fleet
open_namespace fleet
start_mock_cloud
start_gce
start_operator --no-leader-elect --controllers proxies --allow-proxy-cidrs 127.0.0.0/8 "${mock_cloud_flags[@]}"
create_list
create_secrets
kubectl create -n fleet -f hack/generate/fleet-fixture.yaml
kubectl wait -n fleet --timeout=150s --for=condition=Ready proxypools gce generated listed shared
kubectl wait -n fleet --timeout=150s --for='jsonpath={.status.conditions[?(@.type=="Withheld")].reason}=BootsFailing' proxypool failing
stop_process "$dir/pids/proxy-operator"
printf '{\n%s,\n%s,\n%s\n}\n' "$(print_objects proxypools)" "$(print_objects proxies)" "$(print_objects secrets)" >"$out"
