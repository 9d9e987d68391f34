#!/usr/bin/env bash
# Uses the commands and flags that are new in the kubectl plugins, with the pool POOL: script.sh POOL URL
set -euxo pipefail
pool=$1 url=$2

[[ $(kubectl px version --client) =~ [0-9]+\.[0-9]+\.[0-9]+ ]]

proxy=$(kubectl create lease released --pool "$pool" --site "$url" --wait 1m --output url)
[[ $(curl --silent --fail --noproxy '' --proxy "$proxy" "$url") = Hello* ]]
namespace=$(kubectl get proxylease released --output 'jsonpath={.metadata.namespace}')
[[ $(kubectl px lease list --pool "$namespace/$pool" --site "$url") = *released* ]]
kubectl px lease release released
[ -z "$(kubectl get proxylease released --ignore-not-found)" ]

if kubectl create lease released --pool "$pool" --site "$BLOCKED_SITE"; then
    exit 1
fi
[[ $(kubectl px why --pool "$pool" --site "$BLOCKED_SITE") = *SiteBlocked* ]]
[[ $(kubectl get proxysites --output 'jsonpath={.items[*].spec.blocked}') = *true* ]]
