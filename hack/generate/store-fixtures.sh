#!/usr/bin/env bash
# Lets the lease-apiserver of this checkout fill a store with every feature, for the tests of stored data: store-fixtures.sh FOLDER
#
# It saves the store twice: after SIGKILL, and after a clean stop. Beside each copy go the objects that the server returned, and a backup.
set -Eeuo pipefail
folder=${1:?usage: store-fixtures.sh FOLDER}
cd "$(dirname "$0")/../.."

dir=$(mktemp -d)
# shellcheck source=hack/lib/local-system.sh
source hack/lib/local-system.sh
trap 'stop_all; rm -rf "$dir"' EXIT
trap show_logs ERR
mkdir "$dir/logs" "$dir/pids"
program=$bin/lease-apiserver
resources=proxyleases,proxyendpoints,proxycooldowns,proxysites,proxyusages
api=/apis/$group/$api_version/namespaces/crawlers
# The cooldowns must still apply when a later version opens the store.
cooldowns_end=2100-01-01T00:00:00Z
# The kubeconfig of a second holder.
worker=$dir/worker.kubeconfig
lease_key=the-key-of-the-proxy-p5-in-the-stored-data

serve() {
    local admin
    admin=127.0.0.1:$(free_port)
    start lease-apiserver "$program" --kubeconfig "$KUBECONFIG" --store "redb://$dir/leases.redb" \
        --bind-address 127.0.0.1 --secure-port "$port" --admin-address "$admin" \
        --tls-cert-file "$(sed -n 's/^certificate //p' "$dir/registered")" \
        --tls-private-key-file "$(sed -n 's/^key //p' "$dir/registered")"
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

# create_leases FIRST LAST: creates the leases with these numbers. Every fifth gets a
# session and a cooldown, number 11 a ceiling, and number 12 a crawl. The worker holds the numbers 4 and 14.
create_leases() {
    local n spec
    for n in $(seq "$1" "$2"); do
        spec='"target":"shop-'$n'.example","ttlSeconds":3600'
        if ((n % 5 == 0)); then
            spec+=',"session":"account-'$n'"'
            create ProxyCooldown "cooldown-$n" \
                "\"exitIP\":\"203.0.113.$((n / 5))\",\"target\":\"news.example\",\"until\":\"$cooldowns_end\""
        fi
        if ((n == 11)); then
            spec+=',"keepsPace":true'
            create ProxySite "shop-$n.example" '"maxRequestsPerSecond":5'
        fi
        if ((n == 12)); then
            spec+=',"keepsPace":true,"crawl":{"id":"shop","neededLeases":4}'
        fi
        if ((n % 10 == 4)); then
            KUBECONFIG=$worker create ProxyLease "lease-$n" "$spec"
        else
            create ProxyLease "lease-$n" "$spec"
        fi
    done
}

# report LEASE SPEC_FIELDS
report() {
    kubectl create --raw "$api/proxyleases/$1/report" -f - >/dev/null <<<"{\"spec\":{$2}}"
}

# create_proxy NAMESPACE NUMBER [OWNER_REFERENCE]
create_proxy() {
    kubectl create -n "$1" -f - <<YAML
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata: {name: p$2, ownerReferences: [${3:-}]}
spec: {mode: External, maxLeases: 5, endpoint: {host: 127.0.0.$2, port: 3128}}
YAML
    kubectl patch -n "$1" proxy "p$2" --subresource=status --type=merge -p "status:
      phase: Ready
      endpoint: {scheme: http, host: 127.0.0.$2, port: 3128}
      exitIP: 203.0.113.$2
      conditions: [{type: Healthy, status: 'True', reason: ProbeSucceeded, message: '', lastTransitionTime: '2026-01-01T00:00:00Z'}]"
}

# create_pool NAME NUMBER_OF_ITS_PROXY SPEC_FIELDS
create_pool() {
    local uid
    kubectl create -n fleet -f - <<YAML
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata: {name: $1}
spec: {$3, template: {spec: {provider: local}}}
YAML
    uid=$(kubectl get -n fleet proxypool "$1" -o 'jsonpath={.metadata.uid}')
    create_proxy fleet "$2" "{apiVersion: crawl.example.com/v1alpha1, kind: ProxyPool, name: $1, uid: $uid, controller: true}"
    wait_until 120 "the pool $1" kubectl get -n fleet proxyendpoint "p$2"
}

# has_learned HOST: whether the server has learned this host's rate. It does so when an exit works after its pause.
has_learned() {
    local name
    for name in first second; do
        report "$name" '"result":"OK","pace":{"successes":1,"milliseconds":1000,"heldBack":true}'
    done
    kubectl get -n crawlers proxysite/learned.example -o "jsonpath={.status.hosts[?(@.name=='$1')].learnedFor}" | grep EachExit
}

# learn_rate HOST PAGES: two exits get PAGES pages in a second, and are then asked to wait for a second.
learn_rate() {
    local name pace='{"successes":'$2',"milliseconds":1000,"heldBack":true}'
    for name in first second; do
        create ProxyLease "$name" '"target":"'"$1"'","keepsPace":true'
    done
    for name in first second; do
        report "$name" '"result":"RateLimited","retryAfterSeconds":1,"pace":'"$pace"
    done
    wait_until 120 "the learned rate" has_learned "$1"
    kubectl delete -n crawlers proxyleases first second
}

# has_stored TEXT: whether a backup of the store contains this text.
has_stored() {
    "$program" backup --store "redb://$dir/leases.redb" | grep -aF "$1"
}

has_no_endpoints() {
    [ -z "$(kubectl get proxyendpoints -n fleet -o name)" ]
}

# A ban closes the pool fleet/cheap for closed.example, and a crawl then spends 12 in fleet/dear. The pools are deleted
# afterwards, so that the store has the same five proxies as the others.
fall_back() {
    local spec='"poolRef":{"namespace":"fleet","name":"cheap"},"target":"closed.example"'
    kubectl create namespace fleet
    create_pool dear 6 'pricePerGB: "4", budgetPerDay: "10"'
    create_pool cheap 7 'fallbackPools: [dear]'
    create ProxyLease cheap "$spec"
    report cheap '"result":"Banned","then":"Release"'
    wait_until 120 "the closed pool" kubectl wait -n crawlers proxysite/closed.example --for='jsonpath={.status.closedPools[0].name}=cheap'
    create ProxyLease dear "$spec"
    report_totals dear '"totals":{"ok":7,"refusals":3,"errors":2,"bytes":3000000000}'
    kubectl delete -n crawlers proxyleases cheap dear --ignore-not-found
    kubectl delete -n fleet proxies,proxypools --all
    wait_until 120 "the end of the pools" has_no_endpoints
    wait_until 120 "the stored usage" has_stored '"cost":"12"'
}

# report_totals LEASE SENDER_FIELDS
report_totals() {
    local uid token
    uid=$(kubectl get -n crawlers proxylease "$1" -o 'jsonpath={.status.proxy.uid}')
    token=$(kubectl get -n crawlers proxylease "$1" -o 'jsonpath={.status.lastToken}')
    report "$1" '"result":"OK","inTraffic":true,"binding":{"proxyUID":"'"$uid"'","token":'"$token"'},
        "sender":{"id":"worker","sequence":1,'"$2"'}'
}

ban_two_exits() {
    local name
    for name in first second; do
        create ProxyLease "$name" '"target":"remembered.example"'
        report "$name" '"result":"Banned","httpStatus":403'
    done
    kubectl delete -n crawlers proxyleases first second
}

# One lease goes on after its totals. Another ends just before the kill, so that its totals have a record of their own.
count_totals() {
    create ProxyLease ended '"target":"ended.example"'
    report_totals lease-13 '"totals":{"ok":40}'
    wait_until 120 "the stored totals" has_stored '"pages":40'
    report_totals ended '"totals":{"ok":9},"last":true'
    kubectl delete --raw "$api/proxyleases/ended" >/dev/null
}

# The pool fleet/trusting trusts the crawlers, who report a ban. Its proxy also gets a cooldown by its UID.
ban_as_tenant() {
    local uid
    create_pool trusting 8 'replaceBanned: {trustedNamespaces: [crawlers]}'
    create ProxyLease tenant '"poolRef":{"namespace":"fleet","name":"trusting"},"target":"trusted.example"'
    report tenant '"result":"Banned","retryAfterSeconds":3600,"then":"Release"'
    uid=$(kubectl get -n fleet proxy p8 -o 'jsonpath={.metadata.uid}')
    kubectl create -n fleet -f - <<YAML
apiVersion: $group/$api_version
kind: ProxyCooldown
metadata: {name: named}
spec: {proxyUID: $uid, target: named.example, until: "$cooldowns_end"}
YAML
    kubectl delete -n crawlers proxylease tenant --ignore-not-found
    kubectl delete -n fleet proxies,proxypools --all
    wait_until 120 "the end of the pool" has_no_endpoints
}

# The worker's token has a uid, groups and an extra attribute.
add_worker() {
    kubectl create -n crawlers serviceaccount worker
    kubectl create -n crawlers role worker --verb=create --resource="proxyleases.$group"
    kubectl create -n crawlers rolebinding worker --role=worker --serviceaccount=crawlers:worker
    kubectl config view --raw --minify --flatten -o json |
        jq --rawfile token <(kubectl create -n crawlers token worker) '.users[0].user = {token: ($token | rtrimstr("\n"))}' >"$worker"
    wait_until 120 "the role of the worker" kubectl --kubeconfig "$worker" auth can-i -n crawlers create "proxyleases.$group"
}

# Gives each lease of the proxy p5 its own login.
add_lease_key() {
    local version
    kubectl create -n crawlers secret generic key --from-literal="leaseKey=$lease_key"
    version=$(kubectl annotate -n crawlers secret key crawl.example.com/allowed-hosts=127.0.0.5 -o 'jsonpath={.metadata.resourceVersion}')
    kubectl patch -n crawlers proxy p5 --type=merge -p 'spec: {auth: {secretRef: {name: key}, perLease: true}}'
    kubectl label -n crawlers proxy p5 login=own
    kubectl patch -n crawlers proxy p5 --subresource=status --type=merge \
        -p "status: {login: PerLease, credentialsSecret: {name: key, resourceVersion: '$version'}}"
    wait_until 120 "the logins of p5" kubectl wait -n crawlers proxyendpoint/p5 --for='jsonpath={.status.bindings.lastToken}'
}

# The newest binding of p5 ends, so that no stored lease has the highest token.
end_a_login() {
    create ProxyLease ended-login '"selector":{"login":"own"}'
    kubectl get -n crawlers proxylease ended-login -o 'jsonpath={.status.lastToken}' >"$dir/ended-token"
    kubectl delete --raw "$api/proxyleases/ended-login" >/dev/null
}

# Prints the key of p5, the URL of each of its leases, and the token that has ended.
print_logins() {
    local name
    for name in $(kubectl get -n crawlers proxyleases -o 'jsonpath={.items[?(@.status.proxy.name=="p5")].metadata.name}'); do
        kubectl create --raw "$api/proxyleases/$name/credentials" -f - <<<'{}' | jq --arg name "$name" '{($name): .status.proxyURL}'
    done | jq --slurp --arg key "$lease_key" --argjson ended "$(<"$dir/ended-token")" '{key: $key, urls: add, endedToken: $ended}'
}

# save STATE SIGNAL: stops the server with this signal, and saves its store in the folder STATE.
save() {
    local out=$folder/$1 file
    mkdir -p "$out"
    kubectl get "$resources" --all-namespaces -o json | gzip -9n >"$out/served.json.gz"
    print_logins | gzip -9n >"$out/logins.json.gz"
    kubectl --kubeconfig "$worker" auth whoami -o 'jsonpath={.status.userInfo}' | gzip -9n >"$out/worker.json.gz"
    "$program" backup --store "redb://$dir/leases.redb" | gzip -9n >"$out/leases.backup.gz"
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
    create_proxy crawlers "$n"
done
"$bin/devcluster" --dir "$dir/cluster" register "$group" "$api_version" "$port" >"$dir/registered"

serve
create ProxySite ceiling.example '"maxRequestsPerSecond":20'
create ProxySite per-exit.example '"maxRequestsPerSecondPerExit":0.5'
create ProxySite timeout.example '"maxRequestsPerSecond":20,"shareTimeoutSeconds":60'
add_worker
add_lease_key
create ProxyLease released ''
create_leases 1 10
stop TERM

serve
report released '"result":"Banned","target":"banned.example"'
kubectl delete --raw "$api/proxyleases/released" >/dev/null
create ProxySite blocked.example '"blocked":true'
learn_rate learned.example 10
learn_rate api.learned.example 40
fall_back
create_leases 11 20
create ProxyLease waiting '"waitSeconds":300,"selector":{"matchLabels":{"geo":"nowhere"}}'
ban_as_tenant
create ProxyLease flat '"waitSeconds":300,"selector":{"geo":"far"}'
ban_two_exits
count_totals
end_a_login
save killed KILL

serve
save closed TERM
