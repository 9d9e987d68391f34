#!/usr/bin/env bash
# Installs, uses, upgrades and removes the packaged chart on a real node, with the image of `make image`. Then it runs
# hack/kind.sh on that node.
set -euo pipefail
readonly dir=target/test-node/chart
. hack/release/shipped.sh
. tests/e2e/scripts/test-node/host.sh

step "A guest joins as a node"
start kube-controller-manager kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
    --root-ca-file "$pki/ca.crt" --node-monitor-grace-period 5m
start kube-scheduler kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
kubeconfig kubelet /O=system:nodes/CN=system:node:guest
kubeconfig kube-proxy /CN=system:kube-proxy
# The crawler's image only sleeps, so it is also the sandbox image.
install -D --target-directory="$dir/crawler/usr/local/bin" /usr/bin/{bash,curl,jq,sleep}
copy_libraries "$dir/crawler"
mkdir "$dir/node"
hack/release/oci_archive.py --name crawler:test --architecture amd64 "$dir/crawler" "$dir/node/crawler.tar" \
    --dockerfile <(printf '%s\n' 'ENV PATH=/usr/local/bin' 'USER 1000' 'ENTRYPOINT ["sleep", "infinity"]')
cp target/image/proxy-operator.tar tests/e2e/scripts/test-node/node.sh "$pki"/{ca.crt,kubelet.*,kube-proxy.*} "$dir/node"
tar -cf "$dir/node.tar" -C "$dir/node" .
start_guest "$dir/node.tar" "cloud-init=disabled systemd.wants=node.service" -smp 2 -m 3072
wait_until 900 "the registration of the node" grep -q 'Successfully registered node' "$dir/logs/guest.log"
run kubectl wait --for=condition=Ready --timeout=5m node guest

# add_volume NAME: adds a volume for the lease store. It is `local`, because a hostPath would ignore fsGroup.
add_volume() {
    kubectl apply -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: $1}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /var/lib/volumes/$1}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
END
}
add_volume chart

step "helm install, under the Pod Security level restricted"
kubectl create namespace crawlers
kubectl create namespace proxy-operator
kubectl label namespace proxy-operator pod-security.kubernetes.io/enforce=restricted
kubectl config set-context --current --namespace crawlers
# Log the restart counts of all pods throughout the test, because an upgrade deletes pods together with their counts.
start restarts kubectl get pods --all-namespaces --watch -o jsonpath='{.metadata.name} {..restartCount}{"\n"}'
run helm package charts/proxy-operator --destination "$dir"
release=(proxy-operator "$dir"/proxy-operator-*.tgz --namespace proxy-operator --wait --timeout 10m)
run helm install "${release[@]}" --set demo.enabled=true --set "'secretNamespaces={crawlers}'"
run kubectl wait --for=condition=Available --timeout=5m apiservice "$api_version.$group"
run kubectl apply -f config/samples/proxypool.yaml
run kubectl wait --for=condition=Ready --timeout=5m proxypool eu

step "The serving key is in memory, and a plain drain accepts all pods"
server=$(kubectl get pods --namespace proxy-operator --selector app.kubernetes.io/name=lease-apiserver -o name)
run kubectl debug --namespace proxy-operator "$server" --image crawler:test --container look --profile restricted
look() { kubectl exec --namespace proxy-operator "$server" --container look -- bash -c "$1"; }
wait_until 300 "the start of the debug container" look true
expect "the key is in the pod's /dev/shm" /dev/shm/serving.pem "$(look 'echo /dev/shm/*')"
# shellcheck disable=SC2016  # The pod's shell expands this.
expect "that is a tmpfs" tmpfs "$(look 'echo "$(</proc/mounts)"' | awk '$2 == "/dev/shm" {print $3}' | tail -n 1)"
run kubectl drain guest --dry-run=server

step "A pod leases with its ServiceAccount token, and fetches a page through the proxy"
run kubectl run crawler --image crawler:test
run kubectl wait --for=condition=Ready --timeout=5m pod crawler

# Takes or gets the lease `shop`, renews it, and prints the address that the site sees.
crawl() {
    kubectl exec --stdin crawler -- bash -euo pipefail <<'END'
account=/var/run/secrets/kubernetes.io/serviceaccount
post() {
    curl -sS --fail --retry 10 --cacert $account/ca.crt --oauth2-bearer "$(<$account/token)" --json "$2" \
        "https://kubernetes.default.svc/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/$1"
}
lease=$(post proxyleases '{"metadata": {"name": "shop"},
    "spec": {"poolRef": {"name": "eu"}, "target": "shop.example.com", "ttlSeconds": 3600}}')
post proxyleases/shop/renew '{}' >/dev/null
curl -sS --fail --proxy "$(jq -r .status.proxyURL <<<"$lease")" http://shop.example.com/ | jq -r .client
END
}
lease() { kubectl get proxylease shop -o jsonpath="$1"; }

expect "without the role, the pod is refused" 403 "$(crawl 2>&1 | grep -ow 403)"
run kubectl create rolebinding crawlers --clusterrole=crawl-leaser --group=system:serviceaccounts:crawlers
wait_until 120 "a lease" crawl
exit_ip=$(lease '{.status.exitIP}') uid=$(lease '{.metadata.uid}')
expect "the site sees the exit IP $exit_ip" "${exit_ip:?}" "$(crawl)"

step "The Jobs of docs/crawlers/sidecar.md crawl through the sidecar, and complete"
run kubectl create serviceaccount crawler
# All proxies of the mock cloud's pod have one exit IP.
run kubectl patch proxypool eu --type=merge -p "'{\"spec\": {\"maxLeasesPerTarget\": 4}}'"
# shellcheck disable=SC2016  # The backticks are those of Markdown.
sed -n '/^```yaml$/,/^```$/ {s/^```yaml$/---/; /^```$/d; p}' docs/crawlers/sidecar.md |
    sed 's|curlimages/curl|crawler:test|; s|https://shop|http://shop|' >"$dir/jobs.yaml"
run kubectl apply -f "$dir/jobs.yaml"
# An init container uses the proxy, and the API server is reached without it.
kubectl apply -f - <<'END'
apiVersion: batch/v1
kind: Job
metadata: {name: without-token}
spec:
  backoffLimit: 0
  template:
    metadata: {labels: {crawl.example.com/connect: eu}}
    spec:
      automountServiceAccountToken: false
      restartPolicy: Never
      initContainers:
      - {name: seeds, image: "crawler:test", command: [curl, -sS, --fail, "http://shop.example.com/"]}
      containers:
      - name: crawler
        image: crawler:test
        command: [curl, -sS, --fail, --insecure, "https://$(KUBERNETES_SERVICE_HOST)/version", "https://kubernetes.default.svc/version"]
END
run kubectl wait --for=condition=Complete --timeout=10m jobs --all
exits=$(kubectl get proxyendpoints -o jsonpath='{.items[*].status.exitIP}')
for container in with-label/crawler with-snippet/crawler without-token/seeds; do
    seen=$(kubectl logs "job/${container%/*}" --container "${container#*/}" | jq -r .client)
    [[ " $exits " = *" ${seen:?} "* ]] || fail "$container: the site saw $seen, but the exits are $exits"
    echo "ok: $container came from the exit $seen"
done
expect "no pod has failed, and each sidecar ended by itself" "0 0 0" \
    "$(kubectl get pods -l job-name -o jsonpath='{.items[*].status.initContainerStatuses[?(@.name=="px-forwarder")].state.terminated.exitCode}')"
only_one_lease() { [ "$(kubectl get proxyleases -o name | wc -l)" = 1 ]; }
wait_until 60 "the release of the sidecars' leases" only_one_lease
run kubectl delete jobs --all

step "helm upgrade with changed values replaces both servers"
run helm upgrade "${release[@]}" --reuse-values --set operator.replicas=1 \
    --set={operator,leaseApiserver}.resources.limits.memory=300Mi
for server in proxy-operator lease-apiserver; do
    run kubectl rollout status --namespace proxy-operator --timeout=5m deployment "$server"
    expect "$server has the new value" 300Mi "$(kubectl get deployment "$server" --namespace proxy-operator \
        -o jsonpath='{..containers[0].resources.limits.memory}')"
done
expect_same_lease() {
    wait_until 300 "the return of the lease API" lease '{.metadata.uid}'
    expect "the lease is the same" "$uid" "$(lease '{.metadata.uid}')"
    expect "the pod keeps its exit" "$exit_ip" "$(crawl)"
}
expect_same_lease

. tests/e2e/scripts/test-node/on-call.sh

step "The lease ends with its pod"
run kubectl delete pod crawler --now
run kubectl wait --for=delete --timeout=3m proxylease shop

step "Uninstall"
run kubectl delete proxypools --all --timeout=5m
run kubectl delete proxies --all --timeout=5m
run helm uninstall proxy-operator --namespace proxy-operator --wait
run kubectl delete -f config/crd
run kubectl delete namespace proxy-operator crawlers --timeout=5m
left=$(kubectl get apiservices,clusterroles,clusterrolebindings,crds,rolebindings,mutatingadmissionpolicies,validatingadmissionpolicies \
    --all-namespaces -o name)
expect "nothing is left" "" "$(grep -E 'crawl|proxy-operator|lease-apiserver' <<<"$left")"

step "hack/kind.sh runs twice, with stand-ins for Docker and kind"
add_volume kind
mkdir "$dir"/{stand-ins,laptop}
ln --symbolic "$(command -v curl)" "$dir/stand-ins/curl"
kubectl config view --flatten >"$dir/stand-ins/kubeconfig"
for program in docker kind; do
    ln --symbolic "$PWD/tests/e2e/scripts/kind-stand-in.sh" "$dir/laptop/$program"
done
on_laptop() { PATH=$PWD/$dir/laptop:$PATH KUBECONFIG=$PWD/$dir/laptop/kubeconfig STAND_IN_STATE=$PWD/$dir/stand-ins "$@"; }
for _ in 1 2; do
    on_laptop hack/kind.sh
    expect "no lease or cooldown is left" "" "$(kubectl get proxyleases,proxycooldowns --all-namespaces -o name)"
    on_laptop kubectl apply -f config/samples/proxy_mock.yaml
    on_laptop kubectl wait --for=condition=Ready --timeout=2m proxy/mock-0
    expect "the example's lease is granted" Bound "$(on_laptop kubectl create -f examples/lease.yaml -o jsonpath='{.status.phase}')"
    on_laptop kubectl delete -f examples/lease.yaml
done

check_processes
expect "the highest number of restarts is 0" 0 "$(cut -d ' ' -f 2- "$dir/logs/restarts.log" | tr ' ' '\n' | sort -n | tail -n 1)"
