#!/usr/bin/env bash
# Builds the image, installs it on a kind cluster, and shows the life of a lease there. It needs only Docker, kind and
# kubectl, and has to work with the bash 3.2 and the BSD tools of macOS. See docs/start/install.md#try-it-on-kind.
#
#   kind.sh         leaves the cluster running. You can run it again, for example after a change of the code
#   kind.sh delete  deletes the cluster
set -euo pipefail
cd "$(dirname "$0")/.."
. hack/release/shipped.sh

readonly cluster=proxy-operator
readonly context=kind-$cluster
readonly node=$cluster-control-plane
readonly image=proxy-operator:$version
readonly leases=/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxyleases
readonly crawler=system:serviceaccount:crawlers:tour
readonly stranger=system:serviceaccount:default:stranger
# Older versions create a cluster whose Kubernetes is older than 1.31.
readonly oldest_kind_minor=24
readonly wait_seconds=300
# After this time, the script says why a pod is not ready.
readonly quiet_seconds=60

# With another platform, Docker would emulate both the compiler and the node.
unset DOCKER_DEFAULT_PLATFORM
# kind can fail to load an image that has attestations.
export BUILDX_NO_DEFAULT_ATTESTATIONS=1

step() {
    printf '\n==> %s\n' "$*"
}

# Every call names the context, because the user may choose another one while this script runs.
kubectl() {
    command kubectl --context "$context" "$@"
}

# retry WHAT COMMAND ...: repeats the command until it succeeds, and prints only the output of that last attempt.
# All requests to the lease API need this, because on a busy machine kube-apiserver can take it for unavailable for a moment.
retry() {
    local what=$1 deadline=$((SECONDS + wait_seconds))
    shift
    until "$@" >"$work/output" 2>"$work/errors"; do
        [ "$SECONDS" -lt "$deadline" ] || fail "waited $wait_seconds seconds for $what. $(cat "$work/output" "$work/errors")"
        sleep 1
    done
    cat "$work/output"
}

check_tools() {
    local problem pattern='^kind v0\.([0-9]+)'
    type -P docker >/dev/null || fail "install Docker: https://docs.docker.com/get-started/get-docker/"
    type -P kind >/dev/null || fail "install kind: https://kind.sigs.k8s.io/docs/user/quick-start/#installation"
    type -P kubectl >/dev/null || fail "install kubectl: https://kubernetes.io/docs/tasks/tools/"
    if [[ $(kind version) =~ $pattern ]] && [ "${BASH_REMATCH[1]}" -lt "$oldest_kind_minor" ]; then
        fail "install kind 0.$oldest_kind_minor or newer, because the servers need Kubernetes 1.31"
    fi
    problem=$(docker info 2>&1 >/dev/null) || fail "start Docker, and try again. Docker says: $problem"
}

start_cluster() {
    local previous_context
    step "Start the kind cluster $cluster"
    previous_context=$(command kubectl config current-context 2>/dev/null || true)
    if grep -qx "$cluster" <<<"$(kind get clusters 2>/dev/null)"; then
        # kind also lists a cluster whose node has been stopped.
        docker start "$node" >/dev/null
        kind export kubeconfig --name "$cluster"
    else
        kind create cluster --name "$cluster" --wait 2m
    fi
    kubectl config set-context "$context" --namespace crawlers >/dev/null
    if [ -n "$previous_context" ] && [ "$previous_context" != "$context" ]; then
        way_back="To return to your previous context: kubectl config use-context $(printf %q "$previous_context")"
    fi
    retry "the cluster" kubectl get --raw /readyz >/dev/null
    kind load docker-image "$image" --name "$cluster"
}

# show_reasons DEPLOYMENT: prints what the scheduler and the kubelet say about its pods, and the warnings of the namespace.
show_reasons() {
    kubectl get pods --namespace proxy-operator --selector "app.kubernetes.io/name=$1" --output go-template --template '
{{- define "containers"}}{{range .}}{{if not .ready}}
    {{- with .state.waiting}}{{"  "}}{{.reason}}{{with .message}}: {{.}}{{end}}{{"\n"}}{{end}}
    {{- with or .state.terminated .lastState.terminated}}  It has ended with {{.reason}}{{with .message}}: {{.}}{{end}}{{"\n"}}{{end}}
{{- end}}{{end}}{{end}}
{{- range .items}}Pod {{.metadata.name}} is {{.status.phase}}.{{"\n"}}
    {{- range .status.conditions}}{{if and (eq .status "False") .message}}  {{.reason}}: {{.message}}{{"\n"}}{{end}}{{end}}
    {{- template "containers" .status.initContainerStatuses}}{{template "containers" .status.containerStatuses}}
{{- end}}'
    # A volume that cannot be made or mounted, and a pod that is refused, show only here.
    kubectl get events --namespace proxy-operator --field-selector type=Warning --ignore-not-found
}

# wait_for_rollout DEPLOYMENT
wait_for_rollout() {
    local started=$SECONDS attempted=$SECONDS ended
    until kubectl rollout status deployment "$1" --namespace proxy-operator --timeout "${quiet_seconds}s" 2>"$work/errors"; do
        ended=$SECONDS
        echo "$1 is not ready after $((ended - started)) seconds:"
        show_reasons "$1"
        # If kubectl has given up before its timeout, it has another error.
        if [ "$ended" -lt $((attempted + quiet_seconds)) ] || [ "$ended" -ge $((started + wait_seconds)) ]; then
            fail "$1 has not become ready. $(cat "$work/errors")"
        fi
        attempted=$SECONDS
    done
}

install_servers() {
    local installed deployment
    step "Install both servers and a mock cloud"
    installed=$(kubectl get deployments --namespace proxy-operator --output name)
    kubectl apply --filename manifests/demo.yaml >/dev/null
    # The operator comes last, so that it notices at its start if the mock cloud has lost its instances.
    for deployment in mock-cloud lease-apiserver proxy-operator; do
        # A new image has the same name as the old one, so Kubernetes would keep the old pods.
        [ -z "$installed" ] || kubectl rollout restart deployment "$deployment" --namespace proxy-operator
        wait_for_rollout "$deployment"
    done
}

# ensure KIND NAME FLAG ...: like `kubectl create`, but the object may exist already.
ensure() {
    kubectl create "$@" --dry-run=client --output yaml | kubectl apply --filename -
}

remove_leases_and_cooldowns() {
    kubectl delete proxyleases,proxycooldowns --all --namespace crawlers
}

prepare_namespace() {
    step "Create the namespace crawlers with the pool eu, and let one ServiceAccount lease there"
    ensure namespace crawlers
    ensure rolebinding proxy-operator-machines --clusterrole proxy-operator-machines \
        --serviceaccount proxy-operator:proxy-operator --serviceaccount proxy-operator:lease-apiserver
    ensure serviceaccount tour
    ensure rolebinding tour --clusterrole crawl-leaser --serviceaccount crawlers:tour
    # The instances of an earlier run have ended with its mock cloud. Their leases are useless now, and a pool that has
    # lost all its instances at once would wait for a person to look at it.
    retry "the lease API" remove_leases_and_cooldowns | sed '/^No resources found/d'
    kubectl delete proxypool eu --ignore-not-found --cascade=foreground --timeout "${wait_seconds}s"
    kubectl apply --filename config/samples/proxypool.yaml
}

show_proxy() {
    step "Ask for a proxy, and wait until it is Ready"
    kubectl delete proxy tour --ignore-not-found --timeout "${wait_seconds}s" >/dev/null
    kubectl create --filename - <<END
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata: {name: tour, labels: {purpose: tour}}
spec: {provider: local, auth: {generate: true, perLease: true}}
END
    kubectl wait --for condition=Ready --timeout "${wait_seconds}s" proxy/tour proxypool/eu
    kubectl get proxies
}

# The tour's web site is the target of the health probes, which runs in each pod of the operator. So it needs no internet.
find_site() {
    local addresses
    addresses=$(kubectl get pods --namespace proxy-operator --selector app.kubernetes.io/name=proxy-operator \
        --output 'go-template={{range .items}}{{if and .status.podIP (not .metadata.deletionTimestamp)}}{{.status.podIP}} {{end}}{{end}}')
    site=${addresses%% *}
}

# create_lease USER: prints the proxy's URL, whose password is only in this response.
create_lease() {
    kubectl create --as "$1" --filename - --output 'jsonpath={.status.proxyURL}' <<END
apiVersion: leases.crawl.example.com/v1alpha1
kind: ProxyLease
metadata: {name: tour}
spec: {selector: {purpose: tour}, target: "$site", ttlSeconds: 900}
END
}

# fetch FLAG ...: requests the page through the proxy. curl runs on the node, because the host may have no route to pods.
# The site has a self-signed certificate, and the node's NO_PROXY may cover its address.
fetch() {
    docker exec "$node" curl --silent --show-error --fail --max-time 20 --insecure --noproxy '' --proxy "$proxy" "$@" \
        "https://$site:8444/ip"
}

# Prints the answer to the stranger's create, and succeeds if RBAC has refused it.
is_stranger_refused() {
    local answer
    answer=$(create_lease "$stranger" 2>&1) || true
    echo "$answer"
    [[ $answer = *"(Forbidden)"* ]]
}

show_lease() {
    local exit_ip seen
    step "The ServiceAccount leases the proxy by its label, for a small web site in the cluster at $site"
    proxy=$(retry "a lease" create_lease "$crawler")
    retry "the lease API" kubectl get proxylease tour
    exit_ip=$(retry "the lease API" kubectl get proxylease tour --output 'jsonpath={.status.exitIP}')

    step "RBAC refuses an account that has no role"
    retry "the refusal of $stranger" is_stranger_refused

    step "Fetch a page through the proxy, from inside the cluster"
    seen=$(retry "a page" fetch)
    echo "https://$site:8444/ip says that the request came from $seen."
    [ "$seen" = "$exit_ip" ] || fail "the exit IP of the lease is $exit_ip"
    echo "That is the exit IP of the lease."
}

report_ban() {
    kubectl create --as "$crawler" --raw "$leases/tour/report" --filename - <<<'{"spec": {"result": "Banned", "httpStatus": 403}}'
}

show_cooldown() {
    local cooldowns
    step "Report a ban, so that nobody gets this exit for this site until its cooldown ends"
    retry "the lease API" report_ban >/dev/null
    cooldowns=$(retry "the lease API" kubectl get proxycooldowns)
    [ -n "$cooldowns" ] || fail "the report has caused no cooldown"
    echo "$cooldowns"
}

# Prints the proxy's status, and succeeds if it is 407.
is_login_refused() {
    local status
    status=$(fetch --output /dev/null --write-out '%{http_connect}') || true
    echo "The proxy answers $status."
    [ "$status" = 407 ]
}

show_end_of_login() {
    step "Delete the lease, and wait until the proxy refuses its login"
    retry "the lease API" kubectl delete proxylease tour --as "$crawler" --ignore-not-found
    retry "the status 407" is_login_refused
}

say_what_is_next() {
    cat <<END

Everything has worked. kubectl now uses the context $context and the namespace crawlers. Try this next:

  kubectl apply -f config/samples/proxy_mock.yaml
  kubectl wait --for=condition=Ready --timeout=2m proxy/mock-0
  kubectl create -f examples/lease.yaml
  kubectl get proxies,proxyleases
  kubectl delete -f examples/lease.yaml

All proxies here share one exit IP, which only the cluster can reach, so a site gets one lease at a time. Only make demo
has many exits and the site shop.example.com. It shows the autoscaler, and crawls that avoid bans and learn rate limits.
The README's kubectl create lease and kubectl px are plugins, which the demo has too. docs/start/install.md says how to install them.

To delete the cluster: hack/kind.sh delete
END
}

# This also runs after an error or Ctrl-C.
finish() {
    local status=$?
    if [ "$status" -ne 0 ] && [ -n "$is_cluster_running" ]; then
        [ -z "$site" ] || remove_leases_and_cooldowns || true
        kubectl get pods --namespace proxy-operator --request-timeout 10s >&2 || true
        echo "See docs/start/install.md#if-it-does-not-become-ready. To start afresh, run hack/kind.sh delete first." >&2
    fi
    [ -z "$way_back" ] || echo "$way_back"
    rm -rf "$work"
}

case "$*" in
    "") ;;
    delete) exec kind delete cluster --name "$cluster" ;;
    *) fail "usage: hack/kind.sh [delete]" ;;
esac

check_tools
work=$(mktemp -d)
is_cluster_running=
site=
way_back=
trap finish EXIT
trap 'exit 130' INT TERM

step "Build the image $image without optimisation. The first build takes several minutes"
docker build --build-arg PROFILE=quick --build-arg CARGO_BUILD_JOBS --tag "$image" .
start_cluster
is_cluster_running=yes
install_servers
prepare_namespace
show_proxy
find_site
show_lease
show_cooldown
show_end_of_login
step "Lift the cooldown"
retry "the lease API" remove_leases_and_cooldowns
say_what_is_next
