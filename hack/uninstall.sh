#!/usr/bin/env bash
# Removes proxy-operator from the cluster of the current context. See docs/start/install.md#uninstall.
#
#   uninstall.sh                  keeps all Proxies, ProxyPools and AutoScalers, and the namespace proxy-operator with the
#                                 lease store, the cloud credentials and the record of abandoned machines
#   uninstall.sh --purge [--yes]  deletes all of these, and the machines; --yes does not ask
set -euo pipefail
cd "$(dirname "$0")/.."

case "$*" in
    "" | --purge | "--purge --yes") ;;
    *)
        echo "usage: hack/uninstall.sh [--purge [--yes]]" >&2
        exit 2
        ;;
esac

readonly ours=app.kubernetes.io/part-of=proxy-operator
readonly abandoned_record=proxy-operator-abandoned-instances
readonly logins_finalizer=crawl.example.com/logins

has_proxy_kind() {
    [[ $kinds = *proxies.crawl.example.com* ]]
}

# A Deployment that is scaled to zero is Available too.
operator_runs() {
    local operator=(deployment/proxy-operator -n proxy-operator)
    kubectl wait --for=condition=Available --timeout=1m "${operator[@]}" &&
        [ -n "$(kubectl get "${operator[@]}" -o 'jsonpath={.status.availableReplicas}')" ]
}

# managed_proxies FILTER: prints the Proxies with machines that pass a filter of JSONPath.
managed_proxies() {
    kubectl get proxies.crawl.example.com --all-namespaces \
        -o "jsonpath={range .items[$1]}{.spec.mode}{' '}{.metadata.namespace}/{.metadata.name}{'\\n'}{end}" | sed -n 's/^Managed //p'
}

# Deletes all leases, pools and Proxies. The operator deletes the machines and ends the logins before the objects go.
delete_fleet() {
    local objects managed paused
    objects=$(kubectl get "$kinds" --all-namespaces -o name)
    [[ $objects = *.crawl.example.com/* ]] || return 0
    if ! operator_runs; then
        managed=$(managed_proxies '*')
        [ -n "$managed" ] || return 0
        echo "error: only the operator can delete machines, and it does not run. Install it again first." >&2
        exit 1
    fi
    paused=$(managed_proxies '?(@.spec.paused==true)')
    if [ -n "$paused" ]; then
        echo "error: the operator does not delete the machines of paused proxies. Unset spec.paused of these, and try again:" >&2
        echo "$paused" >&2
        exit 1
    fi
    kubectl delete proxyleases.leases.crawl.example.com --all --all-namespaces ||
        echo "The leases cannot be deleted. Proxies wait for them until drainTimeoutSeconds have passed." >&2
    # Pools first, because they would replace their members.
    kubectl delete proxypools.crawl.example.com --all --all-namespaces
    kubectl delete proxies.crawl.example.com --all --all-namespaces
}

# Makes Helm forget its release, so that the chart can be installed again. `helm uninstall` would need Helm, and would delete
# the volume of a release before 0.9.0.
forget_helm_release() {
    local release
    release=$(kubectl get deployment proxy-operator -n proxy-operator --ignore-not-found \
        -o 'jsonpath={.metadata.annotations.meta\.helm\.sh/release-name}')
    [ -z "$release" ] || kubectl delete secrets -n proxy-operator -l "owner=helm,name=$release"
}

# delete_if_served KIND ARGUMENT ...: deletes objects of a kind that not every cluster has.
delete_if_served() {
    if grep -qxF "$1" <<<"$served_kinds"; then
        kubectl delete "$@" --ignore-not-found
    fi
}

# Deletes what the manifests or the chart have installed, except for the CRDs, the namespace and the volume.
delete_servers() {
    local kind served_kinds
    # First, because Kubernetes cannot delete namespaces while an APIService has no server.
    kubectl delete apiservice v1alpha1.leases.crawl.example.com --ignore-not-found
    awk 'BEGIN {RS = "\n---\n"} !/\nkind: (CustomResourceDefinition|Namespace|PersistentVolumeClaim)\n/ {print "---\n" $0}' \
        manifests/install.yaml | kubectl delete --ignore-not-found -f -

    # The chart creates the following for some of its values.
    kubectl delete rolebindings,clusterrolebindings --all-namespaces -l "$ours"
    kubectl delete clusterrole lease-apiserver-admission-params --ignore-not-found
    kubectl delete deployments,services,serviceaccounts,configmaps,poddisruptionbudgets,networkpolicies.networking.k8s.io \
        -n proxy-operator -l "$ours" --field-selector "metadata.name!=$abandoned_record"
    # The next installation must not find the store in use.
    kubectl delete pods -n proxy-operator -l "$ours" --ignore-not-found --timeout=2m ||
        echo "Some pods have not ended yet. Wait for them before you install again." >&2
    # kubectl fails if any other API of the cluster is down, but it still prints the rest.
    served_kinds=$(kubectl api-resources -o name || true)
    for kind in {servicemonitors,prometheusrules}.monitoring.coreos.com {certificates,issuers}.cert-manager.io; do
        delete_if_served "$kind" -n proxy-operator -l "$ours"
    done
    # Without an installation, injected pods would get no proxies.
    for kind in mutatingadmissionpolic{ybindings,ies}.admissionregistration.k8s.io; do
        delete_if_served "$kind" proxy-operator-sidecar
    done

    # Releases before 0.7.0 had this binding, and `kubectl apply` leaves it behind.
    kubectl delete rolebinding lease-apiserver-auth-reader -n kube-system --ignore-not-found
    # It also leaves this policy of the releases before 0.9.0 behind.
    kubectl delete validatingadmissionpolicybindings,validatingadmissionpolicies proxy-operator-list-secrets --ignore-not-found
}

# Removes the finalizer of external proxies with `perLease`, which would hold them and their namespaces without an operator.
# The next operator adds it again.
release_external_proxies() {
    local found namespace name index entry
    # shellcheck disable=SC2016  # The variables are those of the template.
    found=$(kubectl get proxies.crawl.example.com --all-namespaces -o go-template='{{range $proxy := .items}}
{{- range $index, $finalizer := .metadata.finalizers}}{{if eq $finalizer "'"$logins_finalizer"'"}}
{{- $proxy.metadata.namespace}} {{$proxy.metadata.name}} {{$index}}{{"\n"}}{{end}}{{end}}{{end}}')
    [ -n "$found" ] || return 0
    echo "Without the operator, nothing ends the logins that the machines of these proxies accept now:"
    while read -r namespace name index; do
        entry="\"path\": \"/metadata/finalizers/$index\""
        kubectl patch proxies.crawl.example.com "$name" -n "$namespace" --type=json -o name \
            -p "[{\"op\": \"test\", $entry, \"value\": \"$logins_finalizer\"}, {\"op\": \"remove\", $entry}]" | sed "s|.*/|$namespace/|"
    done <<<"$found"
}

# Lets `helm install proxy-operator` adopt a volume that the manifests have created.
offer_volume_to_helm() {
    local claim=(persistentvolumeclaim lease-apiserver -n proxy-operator) found
    found=$(kubectl get "${claim[@]}" --ignore-not-found -o 'jsonpath={.kind}/{.metadata.annotations.meta\.helm\.sh/release-name}')
    [ "$found" = PersistentVolumeClaim/ ] || return 0
    kubectl patch "${claim[@]}" --type=merge -p '{"metadata": {"labels": {"app.kubernetes.io/managed-by": "Helm"},
        "annotations": {"meta.helm.sh/release-name": "proxy-operator", "meta.helm.sh/release-namespace": "proxy-operator"}}}'
    # Helm 4 refuses to change a field that kubectl manages, such as the size or these annotations.
    kubectl patch "${claim[@]}" --type=merge -p '{"metadata": {"managedFields": [{"manager": "helm", "operation": "Apply", "apiVersion": "v1",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:resources": {"f:requests": {"f:storage": {}}}}}}]}}' >/dev/null
}

# Saves the record of the machines that were left in a cloud (`deletionPolicy: Abandon`), for the garbage collector of the next
# installation.
save_abandoned_record() {
    local record
    # shellcheck disable=SC2016  # The variables are those of the template.
    record=$(kubectl get configmap "$abandoned_record" -n proxy-operator --ignore-not-found -o go-template='apiVersion: v1
kind: ConfigMap
metadata: {name: {{.metadata.name}}, namespace: proxy-operator}
data:
{{range $uid, $machine := .data}}  {{$uid}}: {{printf "%q" $machine}}
{{end}}')
    [ -n "$record" ] || return 0
    echo "$record" >abandoned-machines.yaml
    echo "Some machines were left in a cloud on request. Otherwise the operator deletes them when you install it again, so run"
    echo "this before: kubectl create namespace proxy-operator && kubectl apply -f abandoned-machines.yaml"
}

echo "The current context is $(kubectl config current-context)."
# Those of our kinds that the cluster has, separated by commas. None are left after --purge.
kinds=$(kubectl get -f config/crd --ignore-not-found -o name | cut -d/ -f2 | paste -sd, -)

if [ "${1:-}" = --purge ]; then
    [ -z "$kinds" ] || kubectl get "$kinds" --all-namespaces
    if [ "${2:-}" != --yes ]; then
        echo "This deletes all of the above with their machines, and the namespace proxy-operator with the lease store and its Secrets."
        read -rp "Type yes: " answer
        [ "$answer" = yes ] || exit 1
    fi
    [ -z "$kinds" ] || delete_fleet
fi

forget_helm_release
delete_servers
if has_proxy_kind; then
    release_external_proxies
fi

if [ "${1:-}" = --purge ]; then
    kubectl delete -f config/crd --ignore-not-found
    save_abandoned_record
    kubectl delete namespace proxy-operator --ignore-not-found
    exit
fi

offer_volume_to_helm
echo "The namespace proxy-operator stays, with the lease store, its Secrets and the record of abandoned machines."
if has_proxy_kind; then
    echo "These machines still run:"
    kubectl get proxies.crawl.example.com --all-namespaces \
        -o custom-columns='NAMESPACE:.metadata.namespace,PROXY:.metadata.name,PROVIDER:.spec.provider,MACHINE:.status.providerID' |
        awk 'NR == 1 || $4 != "<none>"'
fi
