#!/usr/bin/env bash
# Removes proxy-operator from the cluster of the current context. See docs/start/install.md#uninstall.
#
#   uninstall.sh                  keeps all Proxies, ProxyPools and AutoScalers
#   uninstall.sh --purge [--yes]  deletes them first, with their machines; --yes does not ask
set -euo pipefail
cd "$(dirname "$0")/.."

case "$*" in
    "" | --purge | "--purge --yes") ;;
    *)
        echo "usage: hack/uninstall.sh [--purge [--yes]]" >&2
        exit 2
        ;;
esac

# Prints the manifest without the CRDs.
installed() {
    awk 'BEGIN {RS = "\n---\n"} !/\nkind: CustomResourceDefinition\n/ {print "---\n" $0}' manifests/install.yaml
}

echo "The current context is $(kubectl config current-context)."
# Those of our kinds that the cluster has, separated by commas. None are left after --purge.
kinds=$(kubectl get -f config/crd --ignore-not-found -o name | cut -d/ -f2 | paste -sd, -)

if [ "${1:-}" = --purge ] && [ -n "$kinds" ]; then
    kubectl get "$kinds" --all-namespaces
    if [ "${2:-}" != --yes ]; then
        read -rp "Delete all of these, and their machines? Type yes: " answer
        [ "$answer" = yes ] || exit 1
    fi
    objects=$(kubectl get "$kinds" --all-namespaces -o name)
    if [[ $objects = *.crawl.example.com/* ]]; then
        kubectl wait --for=condition=Available --timeout=1m -n proxy-operator deployment/proxy-operator || {
            echo "error: only the operator can delete machines, and it does not run. Install it again first." >&2
            exit 1
        }
        paused=$(kubectl get proxies.crawl.example.com --all-namespaces \
            -o 'jsonpath={range .items[?(@.spec.paused==true)]}{.spec.mode}{" "}{.metadata.namespace}/{.metadata.name}{"\n"}{end}' |
            sed -n 's/^Managed //p')
        if [ -n "$paused" ]; then
            echo "error: the operator does not delete the machines of paused proxies. Unset spec.paused of these, and try again:" >&2
            echo "$paused" >&2
            exit 1
        fi
        kubectl delete proxyleases.leases.crawl.example.com --all --all-namespaces ||
            echo "The leases cannot be deleted. Proxies wait for them until drainTimeoutSeconds have passed." >&2
        # Pools first, because they would replace their members. The operator deletes the machines before the objects go.
        kubectl delete proxypools.crawl.example.com --all --all-namespaces
        kubectl delete proxies.crawl.example.com --all --all-namespaces
    fi
fi

# The garbage collector of the next installation must know which machines were left in a cloud (`deletionPolicy: Abandon`).
# shellcheck disable=SC2016  # The variables are those of the template.
abandoned=$(kubectl get configmap proxy-operator-abandoned-instances -n proxy-operator --ignore-not-found \
    -o go-template='apiVersion: v1
kind: ConfigMap
metadata: {name: proxy-operator-abandoned-instances, namespace: proxy-operator}
data:
{{range $uid, $machine := .data}}  {{$uid}}: {{printf "%q" $machine}}
{{end}}')

# First, because Kubernetes cannot delete namespaces while an APIService has no server.
kubectl delete apiservice v1alpha1.leases.crawl.example.com --ignore-not-found
installed | kubectl delete --ignore-not-found -f -
# Without an installation, injected pods would get no proxies. Older clusters do not have these kinds.
if kubectl api-resources --api-group admissionregistration.k8s.io -o name | grep '^mutatingadmissionpolicies' >/dev/null; then
    kubectl delete mutatingadmissionpolicybindings,mutatingadmissionpolicies proxy-operator-sidecar --ignore-not-found
fi
# The chart creates these for some of its values.
kubectl delete rolebindings,clusterrolebindings --all-namespaces -l app.kubernetes.io/part-of=proxy-operator
kubectl delete clusterrole lease-apiserver-admission-params --ignore-not-found
# Releases before 0.7.0 had this binding, and `kubectl apply` leaves it behind.
kubectl delete rolebinding lease-apiserver-auth-reader -n kube-system --ignore-not-found
# It also leaves this policy of the releases before 0.9.0 behind.
kubectl delete validatingadmissionpolicybindings,validatingadmissionpolicies proxy-operator-list-secrets --ignore-not-found

if [ "${1:-}" = --purge ]; then
    kubectl delete -f config/crd --ignore-not-found
elif [ -n "$kinds" ]; then
    echo "These machines still run:"
    kubectl get proxies.crawl.example.com --all-namespaces \
        -o custom-columns='NAMESPACE:.metadata.namespace,PROXY:.metadata.name,PROVIDER:.spec.provider,MACHINE:.status.providerID' |
        awk 'NR == 1 || $4 != "<none>"'
fi

if [ -n "$abandoned" ]; then
    echo "$abandoned" >abandoned-machines.yaml
    echo "Some machines were left in a cloud on request. Otherwise the operator deletes them when you install it again, so run"
    echo "this before: kubectl create namespace proxy-operator && kubectl apply -f abandoned-machines.yaml"
fi
