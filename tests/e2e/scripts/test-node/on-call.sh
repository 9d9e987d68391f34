# Runs the commands of the docs that need `kubectl exec` or `kubectl logs`. chart.sh sources this while the pod has its lease.
# shellcheck shell=bash disable=SC2154

# commands PAGE HEADING: the bash blocks of a section.
commands() {
    awk -v heading="$2" '/^```/ { is_code = !is_code; is_bash = /bash/; next }
        !is_code && /^#/ { is_inside = ($0 == heading) }
        is_inside && is_bash' "$1" | grep .
}
# The docs' commands name the chart by a relative path.
ln -s "$PWD/charts" "$dir/charts"
# Runs the commands on its standard input, as if a user had pasted them.
paste_in() { env --chdir="$dir" bash -euxo pipefail -c "$(cat)"; }
create_lease() {
    kubectl create --raw "/apis/$group/$api_version/namespaces/crawlers/proxyleases" -f - \
        <<<"{\"metadata\": {\"name\": \"$1\"}, \"spec\": {\"target\": \"other.example\", \"ttlSeconds\": 3600}}"
}

step "docs/operate/runbook.md finds who used an IP"
start_time=$(create_lease ended | jq -r .status.acquiredAt)
run kubectl delete proxylease ended
users=$(commands docs/operate/runbook.md "## Who used this IP?" | sed "s/^ip=.*/ip=$exit_ip time=$start_time minutes=0/" | paste_in | jq -r .lease)
expect "the ended and the open lease are found" "ended shop" "$(grep -xE 'ended|shop' <<<"$users" | xargs)"

step "docs/operate/store.md backs up and restores the store"
commands docs/operate/store.md "### Back up" | paste_in
create_lease later >/dev/null
commands docs/operate/store.md "### Restore" | paste_in
run kubectl rollout status --namespace proxy-operator --timeout=5m deployment lease-apiserver
expect_same_lease
expect "the later lease is gone" "" "$(kubectl get proxylease later --ignore-not-found)"

step "docs/operate/store.md moves the store to etcd"
issue ca etcd /CN=etcd -addext subjectAltName=IP:198.18.0.1
issue ca etcd-client /CN=lease-apiserver
etcd_url=https://198.18.0.1:12379
start lease-etcd etcd --data-dir "$dir/lease-etcd" --unsafe-no-fsync --log-level warn --listen-peer-urls http://127.0.0.1:12380 \
    --{listen,advertise}-client-urls="$etcd_url" --cert-file "$pki/etcd.crt" --key-file "$pki/etcd.key" \
    --client-cert-auth --trusted-ca-file "$pki/ca.crt"
run kubectl create secret generic etcd-client --namespace proxy-operator --from-file="$pki/ca.crt" \
    --from-file="tls.crt=$pki/etcd-client.crt" --from-file="tls.key=$pki/etcd-client.key"
commands docs/operate/store.md "### Move from the embedded store" | sed "s|^ETCD=.*|ETCD=$etcd_url|" | paste_in
run kubectl rollout status --namespace proxy-operator --timeout=5m deployment lease-apiserver
expect_same_lease

step "docs/operate/store.md moves the store back, and replaces what the volume has kept"
create_lease in-etcd >/dev/null
commands docs/operate/store.md "### Move back to the embedded store" | sed "s|^ETCD=.*|ETCD=$etcd_url|" | paste_in
commands docs/operate/store.md "### Restore" | paste_in
run kubectl rollout status --namespace proxy-operator --timeout=5m deployment lease-apiserver
expect_same_lease
run kubectl delete proxylease in-etcd
