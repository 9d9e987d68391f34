#!/usr/bin/env bash
# Gets a leased page through the guest, from a Proxy that names only its provider: built-in.sh NAME
# Both servers keep running, and one index of apt fails during the boot. For NAME-debian13, run.sh has chosen another guest.
set -euo pipefail
readonly dir=target/test-node/$1
. tests/e2e/scripts/test-node/host.sh
. tests/e2e/scripts/test-node/machine.sh

step "Start the servers of the image"
start echo proxy-operator echo --listen 198.18.0.1:8443 --self-signed-dir "$dir/echo" --self-signed-names 198.18.0.1
wait_until 120 "the start of the echo target" test -s "$dir/echo/echo.key"
start_operator_and_cloud --echo-url https://198.18.0.1:8443/ --echo-key-file "$dir/echo/echo.key" --probe-ca-file "$dir/echo/ca.crt"
issue ca leases /CN=leases -addext subjectAltName=DNS:leases.default.svc
start lease-apiserver lease-apiserver --kubeconfig "$KUBECONFIG" --store memory --bind-address 127.0.0.1 --secure-port 7443 \
    --admin-address 127.0.0.1:7444 --tls-cert-file "$pki/leases.crt" --tls-private-key-file "$pki/leases.key"
kubectl create service externalname leases --external-name localhost
kubectl create -f - <<END
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: $api_version.$group}
spec:
  group: $group
  version: $api_version
  groupPriorityMinimum: 1000
  versionPriority: 15
  service: {namespace: default, name: leases, port: 7443}
  caBundle: $(base64 --wrap=0 "$pki/ca.crt")
END
run kubectl wait --for=condition=Available --timeout=2m "apiservice/$api_version.$group"

step "Buy a machine, and boot it"
buy_machine '{provider: gcp}'
# Without KVM, the boot can take longer than the operator would wait.
kubectl patch proxy guest --type merge -p '{"spec": {"provisioningTimeoutSeconds": 1800}}'
boot_machine 198.18.0.2 "echo 'deb [trusted=yes] file:/missing ./' >/etc/apt/sources.list.d/missing.list"
grep -aq 'Failed to fetch file:/missing' "$dir/logs/guest.log" || fail "no index of apt has failed, so this boot does not test that"
run kubectl wait --for=condition=Ready --timeout=5m proxy/guest
expect "the template" "squid-per-lease" "$(kubectl get proxy guest -o 'jsonpath={.status.builtInTemplate.name}')"

step "Lease it, and fetch a page"
wait_until 120 "a proxy that accepts leases" kubectl wait --for='jsonpath={.status.accepting}=true' proxyendpoint/guest
url=$(kubectl create -f - -o 'jsonpath={.status.proxyURL}' <<END
apiVersion: $group/$api_version
kind: ProxyLease
metadata: {name: shop}
spec: {target: shop.example.com}
END
)
# answer_to PROXY_URL: prints the status of a request through the proxy.
answer_to() { curl --silent --max-time 60 --proxy "$1" --dump-header "$dir/headers" --output "$dir/page" --write-out '%{http_code}' http://shop.example.com/; }
expect "the lease gets the page" 200 "$(answer_to "$url")"
expect "the site sees the guest" 198.18.0.2 "$(jq -r .client "$dir/page")"
expect "a request without a login" 407 "$(answer_to http://198.18.0.2:3128)"
grep -qi '^Server: squid' "$dir/headers" || fail "the refusal does not come from squid"

step "Delete the lease"
kubectl delete "proxyleases.$group" shop
is_refused() { [ "$(answer_to "$url")" = 407 ]; }
wait_until 120 "the refusal of the ended login" is_refused
expect "the machines that were bought" 1 "$(curl --silent --fail "$cloud/fake/created" | jq length)"
