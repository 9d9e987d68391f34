#!/usr/bin/env bash
# Tries a cloud with your account: creates one small instance, waits until probes through it succeed, leases it, sends a
# request, checks that it refuses the login of the deleted lease, and deletes it. The control plane and our servers run on this machine.
#
#   HCLOUD_TOKEN=TOKEN cloud-smoke.sh hetzner
#   DIGITALOCEAN_TOKEN=TOKEN SSH_KEY=ID cloud-smoke.sh digitalocean
#   PROJECT=PROJECT cloud-smoke.sh gcp
#   ZONE=ZONE SUBNET=ID SECURITY_GROUP=ID cloud-smoke.sh ec2
#
# Asks first, because the instance costs money. Deletes it in any case, also after Ctrl-C.
# docs/fleet/pools.md and the pages in docs/providers explain the other variables. SMOKE_PROGRAMS names a folder with programs that
# are built already. For a fake cloud, set ENDPOINT, TARGET and OPERATOR_FLAGS as tests/e2e/test_cloud_smoke.py does.
set -euo pipefail
cd "$(dirname "$0")/../../.."

readonly cloud=${1:-}
readonly dir=target/smoke-$cloud programs_dir=${SMOKE_PROGRAMS:-}
. hack/lib/local-system.sh

endpoint=${ENDPOINT:+"endpoint: $ENDPOINT"}
[[ ${SMOKE_IMAGE:-} =~ ^[A-Za-z0-9._:/*?-]*$ ]] || fail "SMOKE_IMAGE is not the name, number or path of an image"
image=${SMOKE_IMAGE:+"image: '$SMOKE_IMAGE'"}
[[ ${MACHINE_TYPE:-} =~ ^[a-z0-9._-]*$ ]] || fail "MACHINE_TYPE is not the name of a machine type, such as cpx12"
# Prints the provider's setting with this name if MACHINE_TYPE is set. As the provider's default, the type is checked at the start.
type_setting() { printf '%s' "${MACHINE_TYPE:+"$1: '$MACHINE_TYPE',"}"; }
# Prints a path as a string of YAML, because it may have any character.
in_yaml() { python3 -c 'import json, sys; print(json.dumps(sys.argv[1], ensure_ascii=False))' "$1"; }
case $cloud in
    hetzner)
        [ -n "${HCLOUD_TOKEN:-}" ] || fail "set HCLOUD_TOKEN to a token with the permission Read & Write"
        token=$HCLOUD_TOKEN zone=${ZONE:-fsn1}
        # A server of type cx23 with an IPv4 address. Each started hour is billed.
        price=${PRICE_PER_HOUR:-0.01} currency=EUR billed_seconds=3600
        config="{tokenFile: $(in_yaml "$PWD/$dir/token"), locations: [$zone], $(type_setting serverType) $endpoint}"
        by_hand="hcloud server list --selector crawl-name=smoke"
        ;;
    digitalocean)
        [ -n "${DIGITALOCEAN_TOKEN:-}" ] || fail "set DIGITALOCEAN_TOKEN to a token with the scopes in docs/providers/digitalocean.md"
        [[ ${SSH_KEY:-} =~ ^[0-9a-f:]+$ ]] || fail "set SSH_KEY to an ID from: doctl compute ssh-key list"
        token=$DIGITALOCEAN_TOKEN zone=${ZONE:-fra1}
        # A droplet of size s-1vcpu-1gb. Each costs at least a cent, which is about the price of an hour.
        price=${PRICE_PER_HOUR:-0.01} currency=USD billed_seconds=3600
        config="{tokenFile: $(in_yaml "$PWD/$dir/token"), regions: [$zone], sshKeys: ['$SSH_KEY'], $(type_setting size) $endpoint}"
        by_hand="doctl compute droplet list --tag-name crawl-proxy"
        ;;
    ec2)
        [[ -n ${ZONE:-} && -n ${SUBNET:-} && -n ${SECURITY_GROUP:-} ]] ||
            fail "set ZONE, SUBNET to a public subnet in it, and SECURITY_GROUP to a group that opens port 3128 for this machine"
        zone=$ZONE
        # An instance of type t4g.nano with its disk and an IPv4 address. Each second after the first minute is billed.
        price=${PRICE_PER_HOUR:-0.011} currency=USD billed_seconds=1
        region="{name: ${zone%?}, securityGroups: [$SECURITY_GROUP], zones: [{name: $zone, subnet: $SUBNET}]}"
        config="{credentialsFile: $(in_yaml "${AWS_SHARED_CREDENTIALS_FILE:-$HOME/.aws/credentials}"), regions: [$region], $(type_setting instanceType) $endpoint}"
        by_hand="aws ec2 describe-instances --region ${zone%?} --filters Name=tag:crawl-name,Values=smoke"
        ;;
    gcp)
        [ -n "${PROJECT:-}" ] || fail "set PROJECT to the ID of your project"
        zone=${ZONE:-europe-west1-b}
        # An instance of type e2-micro with its disk and an IPv4 address. Each started minute is billed.
        price=${PRICE_PER_HOUR:-0.02} currency=USD billed_seconds=60
        credentials=${GOOGLE_APPLICATION_CREDENTIALS:+"credentialsFile: $(in_yaml "$GOOGLE_APPLICATION_CREDENTIALS"),"}
        config="{project: $PROJECT, zones: [$zone], networkTags: [crawl-proxy], $credentials $(type_setting machineType) $endpoint}"
        by_hand="gcloud compute instances list --project $PROJECT --filter labels.crawl-name=smoke"
        ;;
    *) fail "usage: cloud-smoke.sh ec2|digitalocean|gcp|hetzner" ;;
esac

# This file exists while there may be an instance, and contains the time of the instance's creation.
readonly created=$dir/created

# Runs at every exit: deletes the instance, prints its cost, and stops the servers.
finish() {
    local status=$? seconds
    # Another Ctrl-C must not stop the deletion.
    trap '' INT TERM HUP
    set +e
    # After an error of the cloud account, the logs would only hide the message that says how to mend it.
    if [ "$status" -ne 0 ] && [ -z "${account_error:-}" ]; then
        show_logs
    fi
    if [ -e "$created" ]; then
        step "Delete the instance"
        # In a session of its own, kubectl gets no Ctrl-C.
        run setsid --wait kubectl delete proxyleases --all
        if ! run setsid --wait kubectl delete proxy smoke --ignore-not-found --timeout=10m; then
            printf '%sThe instance may still exist.%s The operator keeps trying to delete it.\n' "$red" "$plain"
            echo "Its log is $dir/logs/proxy-operator.log. Run this script again to wait for the deletion, or check yourself:"
            echo "    $by_hand"
            echo "If the operator has been stopped, delete the instance by hand, and then the folder $dir."
            exit 1
        fi
        seconds=$(($(date +%s) - $(cat "$created")))
        rm "$created"
        awk -v seconds="$seconds" -v billed="$billed_seconds" -v price="$price" -v currency="$currency" 'BEGIN {
            units = int((seconds + billed - 1) / billed)
            printf "The instance existed for %d s and cost about %.4f %s.\n", seconds, units * billed / 3600 * price, currency
        }'
    fi
    stop_all
    rm -f "$(readlink "$dir/token")" "$dir/token"
    exit "$status"
}
trap finish EXIT
trap 'exit 130' INT TERM HUP

if [ -e "$created" ]; then
    echo "The instance of an earlier run may still exist."
    use_control_plane
    exit
fi
if [ "${YES:-}" != 1 ]; then
    echo "This creates an instance in $zone. It costs about $price $currency an hour, and lives for some minutes."
    if [[ -n ${MACHINE_TYPE:-} && -z ${PRICE_PER_HOUR:-} ]]; then
        echo "That is the price of the default type, and $MACHINE_TYPE may cost more. PRICE_PER_HOUR corrects it."
    fi
    read -rp "Go on? Type yes: " answer || true
    [ "$answer" = yes ] || fail "nothing was created, because the answer was not yes"
fi

start_control_plane

step "Start the operator and lease-apiserver"
# The token stays in memory, so that no disk or volume keeps it if this test is killed.
ln -s "$(mktemp --tmpdir=/dev/shm)" "$dir/token"
printf '%s\n' "${token:-}" >"$dir/token"
printf 'providers:\n- name: smoke\n  type: %s\n  %s: %s\n' "$cloud" "$cloud" "$config" >"$dir/providers.yaml"
read -r -a flags <<<"${OPERATOR_FLAGS:-}"
start_operator --providers-config "$dir/providers.yaml" "${flags[@]}"
start_lease_apiserver
open_namespace default

step "Wait for the operator's check of the account"
check_result() { grep -E 'the account (accepts the credentials|cannot be used)' "$dir/logs/proxy-operator.log"; }
for _ in $(seq 120); do
    check_result >/dev/null && break
    sleep 1
done
if account_error=$(check_result | grep -Eo 'the account cannot be used.*|[a-z0-9._-]+ is out of stock.*'); then
    if [[ $account_error =~ machineType|serverType|instanceType|digitalocean\.size ]]; then
        account_error+=". In this test, set MACHINE_TYPE or ZONE"
    fi
    fail "$account_error"
fi

step "Create the instance"
spec='{provider: smoke}'
# Only the default image gets the built-in template, so another image gets the same one from a Secret.
if [ -n "$image" ]; then
    run kubectl create secret generic squid --from-file=cloud-init=config/cloud-init/squid-per-lease.yaml
    run kubectl label secret squid crawl.example.com/cloud-init=true
    spec="{provider: smoke, placement: {$image}, auth: {generate: true, perLease: true}, cloudInit: {secretRef: {name: squid}}}"
fi
date +%s >"$created"
kubectl apply -f - <<END
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata: {name: smoke}
spec: $spec
END

step "Wait until probes succeed. It starts and installs squid first"
if ! run kubectl wait --for=condition=Ready --timeout="${TIMEOUT:-10m}" proxy/smoke; then
    kubectl px doctor smoke || true
    kubectl get events --field-selector type=Warning
    fail "the proxy is not ready; is its type (MACHINE_TYPE) in stock, does its image (SMOKE_IMAGE) have cloud-init, and is its port 3128 open for this machine?"
fi
run kubectl get proxy smoke -o wide

step "Lease it and send a request. The answer is the exit IP"
run kubectl create lease smoke --wait 30s
# Not printed, because it has the password.
url=$(kubectl create lease smoke --wait 30s -o url)
fetch() { curl --silent --show-error --fail --max-time 30 --proxy "$url" "${TARGET:-https://api.ipify.org}" "$@"; }
fetch
echo

step "Delete the lease. The machine then refuses its login with 407"
run kubectl delete proxylease smoke
deadline=$((SECONDS + 60))
# The proxy refuses the CONNECT of an https URL, and the GET of an http URL. curl prints 000 for the other one.
print_statuses() { fetch --output /dev/null --write-out 'CONNECT: %{http_connect}, GET: %{http_code}' 2>/dev/null || true; }
until statuses=$(print_statuses) && [[ $statuses = *407* ]]; do
    [ "$SECONDS" -lt "$deadline" ] || fail "the machine does not refuse the login of a lease that ended a minute ago ($statuses)"
    sleep 2
done
echo "The test has passed: the machine has refused the ended login ($statuses)."
