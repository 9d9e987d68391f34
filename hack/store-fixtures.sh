#!/usr/bin/env bash
# Lets the lease-apiserver of a release write two stores for the upgrade tests: a killed one and a closed one. Beside
# each it saves what that server returned, and a backup if the release can make one. Needs devcluster, from
# `cargo build --workspace`.
set -Eeuo pipefail
release=${1:?usage: store-fixtures.sh RELEASE PATH_OF_ITS_LEASE_APISERVER}
program=$(realpath "${2:?the path of lease-apiserver is missing}")
cd "$(dirname "$0")/.."

dir=$(mktemp -d)
# shellcheck source=hack/lib/local-system.sh
source hack/lib/local-system.sh
trap 'stop_all; rm -rf "$dir"' EXIT
trap show_logs ERR
mkdir "$dir/logs" "$dir/pids"
api=/apis/$group/$api_version/namespaces/crawlers
# The cooldowns must still apply when a later version opens the store.
cooldowns_end=2100-01-01T00:00:00Z

serve() {
    local admin
    admin=127.0.0.1:$(free_port)
    start lease-apiserver "$program" --kubeconfig "$KUBECONFIG" --store "redb://$dir/leases.redb" \
        --bind-address 127.0.0.1 --secure-port "$port" --admin-address "$admin" \
        --tls-cert-file "$(awk '/^certificate/ {print $2}' "$dir/registered")" \
        --tls-private-key-file "$(awk '/^key/ {print $2}' "$dir/registered")"
    wait_until 120 "the readiness of lease-apiserver" curl --silent --fail "http://$admin/readyz"
    wait_until 120 "the lease API" kubectl get --raw "$api/proxyendpoints/p5"
}

# stop SIGNAL
stop() {
    local pid
    pid=$(cat "$dir/pids/lease-apiserver")
    kill "-$1" "$pid"
    wait "$pid" || [ "$1" = KILL ]
    rm "$dir/pids/lease-apiserver"
}

# create KIND NAME SPEC_FIELDS
create() {
    printf '{"apiVersion":"%s","kind":"%s","metadata":{"name":"%s","labels":{"app":"shop"}},"spec":{%s}}' \
        "$group/$api_version" "$@" | kubectl create --raw "$api/${1,,}s" -f - >/dev/null
}

# create_leases FIRST LAST. With cooldowns, sessions and a lease under a ceiling, if the release has them.
create_leases() {
    local n spec
    for n in $(seq "$1" "$2"); do
        spec='"target":"shop-'$n'.example","ttlSeconds":3600'
        if ((n % 5 == 0)) && [[ $resources = *proxycooldowns* ]]; then
            spec+=',"session":"account-'$n'"'
            create ProxyCooldown "cooldown-$n" \
                "\"exitIP\":\"203.0.113.$((n / 5))\",\"target\":\"news.example\",\"until\":\"$cooldowns_end\""
        fi
        if ((n == 11)) && [[ $resources = *proxysites* ]]; then
            spec+=',"keepsPace":true'
            create ProxySite "shop-$n.example" '"maxRequestsPerSecond":5'
        fi
        create ProxyLease "lease-$n" "$spec"
    done
}

# Lets the server learn a rate: two exits get ten pages in a second, and are then asked to wait for one.
learn_rate() {
    local name pace='{"successes":10,"milliseconds":1000,"heldBack":true}'
    for name in first second; do
        create ProxyLease "$name" '"target":"learned.example","keepsPace":true'
    done
    for name in first second; do
        kubectl create --raw "$api/proxyleases/$name/report" -f - >/dev/null \
            <<<'{"spec":{"result":"RateLimited","retryAfterSeconds":1,"pace":'"$pace"'}}'
    done
    wait_until 120 "the learned rate" kubectl wait -n crawlers proxysite/learned.example --for='jsonpath={.status.refusals}=2'
    kubectl delete -n crawlers proxyleases first second
}

# save STATE SIGNAL
save() {
    local out=apiserver/tests/stores/$release/$1 file
    mkdir -p "$out"
    kubectl get "$resources" -n crawlers -o json | gzip -9n >"$out/served.json.gz"
    if "$program" backup --help >/dev/null 2>&1; then
        "$program" backup --store "redb://$dir/leases.redb" | gzip -9n >"$out/leases.backup.gz"
    fi
    stop "$2"
    for file in leases.redb leases.redb.journal; do
        [ ! -f "$dir/$file" ] || gzip -9n <"$dir/$file" >"$out/$file.gz"
    done
}

"$bin/devcluster" --dir "$dir/cluster" up
use_control_plane
port=$(free_port)
kubectl create namespace crawlers
kubectl apply -f config/crd
kubectl wait --for=condition=Established --timeout=120s -f config/crd
for n in 1 2 3 4 5; do
    kubectl create -n crawlers -f - <<YAML
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata: {name: p$n}
spec: {mode: External, maxLeases: 5, endpoint: {host: 127.0.0.$n, port: 3128}}
YAML
    kubectl patch -n crawlers proxy "p$n" --subresource=status --type=merge -p "status:
      phase: Ready
      endpoint: {scheme: http, host: 127.0.0.$n, port: 3128}
      exitIP: 203.0.113.$n
      conditions: [{type: Healthy, status: 'True', reason: ProbeSucceeded, message: '', lastTransitionTime: '2026-01-01T00:00:00Z'}]"
done
"$bin/devcluster" --dir "$dir/cluster" register "$group" "$api_version" "$port" >"$dir/registered"

serve
resources=proxyleases,proxyendpoints
if kubectl get --raw "$api/proxycooldowns" >/dev/null 2>&1; then
    resources+=,proxycooldowns
fi
if kubectl get --raw "$api/proxysites" >/dev/null 2>&1; then
    resources+=,proxysites
    create ProxySite ceiling.example '"maxRequestsPerSecond":20'
    create ProxySite per-exit.example '"maxRequestsPerSecondPerExit":0.5'
fi
create ProxyLease released ''
create_leases 1 10
stop TERM

serve
if [[ $resources = *proxycooldowns* ]]; then
    kubectl create --raw "$api/proxyleases/released/report" -f - >/dev/null \
        <<<'{"spec":{"result":"Banned","target":"banned.example"}}'
fi
kubectl delete --raw "$api/proxyleases/released" >/dev/null
if [[ $resources = *proxysites* ]]; then
    create ProxySite blocked.example '"blocked":true'
    learn_rate
fi
create_leases 11 20
create ProxyLease waiting '"waitSeconds":300,"selector":{"matchLabels":{"geo":"nowhere"}}'
save killed KILL

serve
save closed TERM
