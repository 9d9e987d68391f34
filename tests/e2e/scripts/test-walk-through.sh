#!/usr/bin/env bash
# Starts the whole system on this machine, runs the commands that users need, and stops it. It prints each command, and ends with
# an error if one has an unexpected result. `pxl` and `pxe` are the short names of proxyleases and proxyendpoints.
set -euo pipefail
cd "$(dirname "$0")/../../.."

readonly dir=target/walk-through
. hack/lib/local-system.sh

finish() {
    local status=$?
    [ "$status" -eq 0 ] || show_logs
    stop_all
    exit "$status"
}

start_everything() {
    start_control_plane

    step "Start mock-cloud, the echo target, the operator and lease-apiserver"
    start_mock_cloud
    start_operator --no-leader-elect "${mock_cloud_flags[@]}"
    start_lease_apiserver
    run kubectl api-resources --api-group "$group"
}

create_identities() {
    step "Two ServiceAccounts: one may lease, the other may not"
    run kubectl create namespace crawlers
    run kubectl config set-context --current --namespace=crawlers
    run kubectl create serviceaccount crawler -n crawlers
    run kubectl create serviceaccount somebody-else -n crawlers
    run kubectl create rolebinding crawler-leases -n crawlers --clusterrole=crawl-leaser \
        --serviceaccount=crawlers:crawler
    start_crawler
    kubeconfig_with_token "$dir/somebody-else.kubeconfig" \
        "$(kubectl create token somebody-else -n crawlers --duration=24h)" crawlers
}

# Creates a crawler's pod, and a kubeconfig with its identity. The pod stays Pending, because no kubelet runs
# here. That is enough for leases.
start_crawler() {
    run "kubectl run crawler-0 -n crawlers --image=crawler --overrides='{\"spec\":{\"serviceAccountName\":\"crawler\"}}'"
    kubeconfig_with_token "$dir/crawler.kubeconfig" "$(kubectl create token crawler -n crawlers \
        --bound-object-kind Pod --bound-object-name crawler-0 --duration=24h)" crawlers
}

three_proxies_exist() {
    [ "$(kubectl get proxies -n crawlers -o name | wc -l)" -eq 3 ]
}

three_endpoints_accept() {
    local accepting='{.items[?(@.status.accepting==true)].metadata.name}'
    [ "$(kubectl get pxe -n crawlers -o jsonpath="$accepting" | wc -w)" -eq 3 ]
}

one_lease_is_counted() {
    kubectl get pxe -n crawlers -o jsonpath='{.items[*].status.active}' | grep -qw 1
}

no_lease_is_left() {
    [ -z "$(kubectl get pxl -n crawlers -o name)" ]
}

use_the_forwarder() {
    local address account exits=()
    address=127.0.0.1:$(free_port)
    local command=("KUBECONFIG=$dir/crawler.kubeconfig" kubectl px connect --pool eu --site news.example.org --listen "$address"
        --listen-without-auth none)
    printf '%s$ %s &%s\n' "$dim" "${command[*]}" "$plain"
    start forwarder env "${command[@]}"
    wait_until 120 "the start of the forwarder" kubectl px connect --check --listen "$address"
    for account in account-7 account-8 account-7; do
        exits+=("$(run curl --silent --show-error --fail --noproxy "''" --cacert "$dir/echo/ca.crt" -x "http://$account:x@$address" \
            "https://127.0.0.1:$echo_port/ip" | tee >(cat >&2) | tail -n 1)")
    done
    if [ "${exits[0]}" != "${exits[2]}" ] || [ "${exits[0]}" = "${exits[1]}" ]; then
        fail "each account should have one exit of its own, but the target saw ${exits[*]}"
    fi
    run kubectl get proxyleases -n crawlers -o wide
    # The forwarder releases its leases when it stops.
    stop_process "$dir/pids/forwarder"
}

walk_through() {
    step "The proxies of this namespace may have passwords"
    open_namespace crawlers

    step "A pool of three proxies becomes Ready"
    run kubectl apply -n crawlers -f config/samples/proxypool.yaml
    wait_until 120 "the creation of three proxies" three_proxies_exist
    run kubectl wait -n crawlers --for=condition=Ready proxies --all --timeout=120s
    run kubectl get proxies -n crawlers
    run kubectl get proxypools -n crawlers
    wait_until 120 "the acceptance of leases" three_endpoints_accept

    step "A crawler's pod takes a lease"
    run KUBECONFIG=$dir/crawler.kubeconfig kubectl create lease shop-0 --pool eu --site shop.example.com
    run kubectl get proxyleases -n crawlers -o wide
    # The count changes up to five seconds later.
    wait_until 120 "the count of the lease" one_lease_is_counted
    run kubectl get pxe -n crawlers

    step "The proxy refuses requests without its password, which only the holder of the lease gets"
    url=$(kubectl get pxl shop-0 -n crawlers -o jsonpath='{.status.proxyURL}')
    run_refused 407 curl --silent --show-error --max-time 60 -x "$url" --cacert "$dir/echo/ca.crt" "https://127.0.0.1:$echo_port/ip"

    step "The lease says where the password is, and kubectl gets it without a plugin"
    run "kubectl describe pxl shop-0 | grep 'create -o yaml and the subresource credentials'"
    url=$(KUBECONFIG=$dir/crawler.kubeconfig kubectl create -f examples/lease.yaml -o jsonpath='{.status.proxyURL}')
    run "curl --silent --show-error --fail --noproxy '' --cacert $dir/echo/ca.crt -x \"\$url\" https://127.0.0.1:$echo_port/ip"

    step "Send an HTTPS request through the leased proxy; the target returns the exit IP"
    run "kubectl get pxl shop-0 -n crawlers -o jsonpath='{.status.exitIP}{\"\\n\"}'"
    seen=$(run "curl --silent --show-error --fail --cacert $dir/echo/ca.crt -x \"\$(KUBECONFIG=$dir/crawler.kubeconfig kubectl create lease shop-0 --pool eu --site shop.example.com -o url)\" https://127.0.0.1:$echo_port/ip" | tee >(cat >&2) | tail -n 1)
    [ "$seen" = "$(kubectl get pxl shop-0 -n crawlers -o jsonpath='{.status.exitIP}')" ] ||
        fail "the target saw $seen, which is not the exit IP of the lease"
    echo "(the second create with the same name returned the same lease)"

    step "Hold a lease while a command runs"
    run "KUBECONFIG=$dir/crawler.kubeconfig kubectl px lease hold --pool eu --no-proxy '' -- curl --silent --show-error --fail --cacert $dir/echo/ca.crt https://127.0.0.1:$echo_port/ip"

    step "The forwarder leases proxies for any program; the user name is the session, which keeps its exit"
    use_the_forwarder

    step "A ServiceAccount without permission cannot create leases"
    run_refused Forbidden KUBECONFIG=$dir/somebody-else.kubeconfig kubectl create lease shop-1 --pool eu

    step "When all slots are taken, a create fails with 409"
    slots=$(kubectl get pxe -n crawlers -o jsonpath='{.items[*].status.max}' | tr ' ' '\n' | awk '{n += $1} END {print n}')
    printf '%s# one of %s slots is taken: take the others%s\n' "$dim" "$slots" "$plain"
    for n in $(seq 2 "$slots"); do
        KUBECONFIG=$dir/crawler.kubeconfig kubectl create lease "filler-$n" --pool eu -o name
    done
    run_refused NoProxyAvailable KUBECONFIG=$dir/crawler.kubeconfig kubectl create lease one-too-many --pool eu

    step "Release a lease; a second release fails with 404"
    run KUBECONFIG=$dir/crawler.kubeconfig kubectl delete proxylease shop-0
    run_refused NotFound KUBECONFIG=$dir/crawler.kubeconfig kubectl delete proxylease shop-0

    step "Delete a pod; its leases end"
    run kubectl delete pod crawler-0 -n crawlers
    wait_until 120 "the release of the pod's leases" no_lease_is_left
    run kubectl get pxl -n crawlers
    # Create the pod again, because the next steps need its kubeconfig.
    start_crawler

    step "Delete a proxy; its port no longer accepts connections"
    proxy=$(kubectl get proxies -n crawlers -o jsonpath='{.items[0].metadata.name}')
    url=$(kubectl get pxe "$proxy" -n crawlers -o jsonpath='{.status.url}')
    run kubectl delete proxy "$proxy" -n crawlers
    # "onnect" matches curl's message with either "connect" or "Connect".
    run_refused "onnect" curl --silent --show-error --max-time 60 -x "$url" --cacert "$dir/echo/ca.crt" "https://127.0.0.1:$echo_port/ip"
    run kubectl get events -n crawlers --field-selector "involvedObject.name=$proxy"
}

two_leases_wait() {
    [ "$(kubectl get leasedemand eu -n crawlers -o jsonpath='{.status.waiting}')" = 2 ]
}

# pool_has NUMBER: whether this many proxies are wanted, and all of them accept leases.
pool_has() {
    [ "$(kubectl get proxypool eu -n crawlers -o jsonpath='{.spec.replicas}')" = "$1" ] &&
        [ "$(kubectl get leasedemand eu -n crawlers -o jsonpath='{.status.leasable}')" = "$1" ]
}

# Ends the dry run of the pool's AutoScaler. Short windows make the test short.
activate_autoscaler() {
    local behavior='{"scaleDownMaxStep": "100%", "scaleDownStabilizationSeconds": 5, "scaleDownMinIntervalSeconds": 0}'
    run kubectl patch autoscaler eu -n crawlers --type=merge -p \
        "'{\"spec\": {\"dryRun\": false, \"floors\": null, \"pollIntervalSeconds\": 5, \"behavior\": $behavior}}'"
}

scale_a_pool() {
    step "Five crawlers want the same site, and each exit serves one: the pool grows"
    wait_until 120 "the replacement of the deleted proxy" pool_has 3
    local crawlers=() n
    for n in 1 2 3 4 5; do
        KUBECONFIG=$dir/crawler.kubeconfig kubectl create lease "shop-$n" --pool eu --site shop.example.com \
            --wait 5m -o name >/dev/null &
        crawlers+=("$!")
    done
    wait_until 120 "two crawlers that wait" two_leases_wait
    run kubectl get leasedemands -n crawlers
    run kubectl apply -n crawlers -f config/samples/autoscaler_proxypool.yaml
    activate_autoscaler
    wait_until 120 "two more proxies" pool_has 5
    wait "${crawlers[@]}"
    run kubectl get leasedemands -n crawlers
    run kubectl px autoscaler why eu -n crawlers

    step "The crawlers leave, and the pool shrinks"
    run kubectl delete pxl --all -n crawlers
    wait_until 120 "the smaller pool" pool_has 2
    run kubectl get autoscalers -n crawlers
}

trap finish EXIT
start_everything
create_identities
walk_through
scale_a_pool
