#!/usr/bin/env bash
# Boots a guest with a cloud-init template, as the operator sends it to a cloud, and uses its proxy: template.sh NAME
# With NAME-ipv6, the guest has no IPv4 address. For NAME-debian13, run.sh has chosen another guest.
set -euo pipefail
variant=${1%-debian13}
readonly template=${variant%-ipv6} dir=target/test-node/$1
. tests/e2e/scripts/test-node/host.sh
. tests/e2e/scripts/test-node/machine.sh
. tests/e2e/scripts/test-node/load.sh

# The key and the password have characters that a shell or YAML would misread, to show that they arrive unchanged.
readonly lease_key="a key with \"quotes\", a \$ign and 'more' than 32 characters"
user=crawler password="p a\"s\$s:w'ord" scheme=http auth='{secretRef: {name: login}}'
# The numbers of tunnels are those in docs/reference/limits.md.
unit=squid tunnels=4000
case $template in
    tinyproxy) unit=tinyproxy tunnels=1900 password=Pass._-word ;;
    squid-allowlist) auth='{allowedCIDRs: [198.18.0.1/32]}' ;;
    squid-per-lease) auth='{secretRef: {name: login}, perLease: true}' ;;
    dante) unit=danted tunnels=900 scheme=socks5h ;;
    gost) unit=gost tunnels=2000 ;;
esac
tunnels=${TUNNELS:-$tunnels}
address=198.18.0.2 host=198.18.0.2 site=198.18.0.1 private=(private.example.com 10.0.0.1 '[::ffff:10.0.0.1]')
if [[ $1 = *-ipv6 ]]; then
    address=2001:db8::2 host='[2001:db8::2]' site='[2001:db8::1]' private=(private.example.com '[fd00::1]')
fi

step "The operator of the image renders $template.yaml"
# shellcheck disable=SC2119
start_operator_and_cloud
# The operator has the templates of squid, and chooses one by `auth`.
cloud_init=null
if [[ $template != squid* ]]; then
    kubectl create secret generic template --from-file=cloud-init="config/cloud-init/$template.yaml"
    kubectl label secret template crawl.example.com/cloud-init=true
    cloud_init='{secretRef: {name: template}}'
fi
if [ "$template" = squid-per-lease ]; then
    kubectl create secret generic login --from-literal=leaseKey="$lease_key"
else
    kubectl create secret generic login --from-literal=username=$user --from-literal=password="$password"
fi
kubectl annotate secret login 'crawl.example.com/allowed-hosts=*'
buy_machine "{provider: gcp, port: 8128, auth: $auth, cloudInit: $cloud_init}"
uid=$(kubectl get proxy guest -o 'jsonpath={.metadata.uid}')
# The template is rendered, so stop the servers: the guest needs the processor.
disown -a
for name in proxy-operator fake-gce kube-apiserver etcd; do
    kill -KILL "$(<"$dir/pids/$name")"
    rm "$dir/pids/$name"
done

# Serve a page on the mail port, so that a refusal of that port can only come from the proxy.
start mail tests/e2e/scripts/test-node/shop.py 25
wait_until 60 "the start of the site on the mail port" curl --silent --fail http://198.18.0.1:25/

# fetch HOST [FLAG ...]: prints the page, or `refused`.
fetch() {
    curl --silent --fail --max-time 60 --proxy "$scheme://$host:8128" "http://$1/" "${@:2}" || echo refused
}

wait_for_proxy() { wait_until 120 "the start of the proxy" bash -c ": </dev/tcp/$address/8128"; }

use_proxy() {
    local login=(--proxy-user "$user:$password") tunnel target
    for tunnel in --no-proxytunnel --proxytunnel; do
        expect "$tunnel: the site sees the guest" "$address" "$(fetch shop.example.com "${login[@]}" $tunnel | jq -r .client)"
        if [ "$template" = squid-allowlist ]; then
            expect "$tunnel: another network" refused "$(fetch shop.example.com --interface 10.0.0.1 $tunnel)"
        else
            expect "$tunnel: no password" refused "$(fetch shop.example.com $tunnel)"
            expect "$tunnel: a wrong password" refused "$(fetch shop.example.com --proxy-user "$user:wrong" $tunnel)"
        fi
        expect "$tunnel: the mail port" refused "$(fetch shop.example.com:25 "${login[@]}" $tunnel)"
        # After a failure under the site's name, squid would try its other address first, which the guest cannot reach.
        expect "$tunnel: a closed port" refused "$(fetch "$site:81" "${login[@]}" $tunnel)"
        expect "$tunnel: an unknown name" refused "$(fetch unknown.example.com "${login[@]}" $tunnel)"
        expect "$tunnel: a site that hangs up" refused "$(fetch "$site/hang-up" "${login[@]}" $tunnel)"
        for target in "${private[@]}"; do
            expect "$tunnel: the private target $target" refused "$(fetch "$target" "${login[@]}" $tunnel)"
        done
    done
    expect "no header is added" "Accept Host User-Agent" \
        "$(fetch shop.example.com "${login[@]}" | jq -r '.headers | del(.Connection) | keys | join(" ")')"
    expect "the client's Cache-Control is unchanged" 'no-store, x="a b"' \
        "$(fetch shop.example.com "${login[@]}" -H 'Cache-Control: no-store, x="a b"' | jq -r '.headers["Cache-Control"]')"
}

if [ "$template" = squid-per-lease ]; then
    . tests/e2e/scripts/test-node/logins.sh
fi

step "First boot"
# The template of gost expects its program in the image.
[ "$template" != gost ] || cp "$(command -v gost)" "$dir/seed"
boot_machine "$address" "mount -o ro /dev/vdb /mnt && find /mnt -name gost -exec install {} /usr/local/bin ';'"
expect "cloud-init has no complaint" "" "$(grep -aE 'Invalid cloud-config|Failed to (run|install)' "$dir/logs/guest.log")"
expect "squid did not have to stop" "" "$(grep -a 'Stopping squid' "$dir/logs/guest.log")"
wait_for_proxy
end_of_start=$(journal --lines 0 --show-cursor | sed 's/^-- cursor: //')
open_tunnels
use_proxy
[ "$template" != squid-per-lease ] || end_a_binding
close_tunnels
expect_no_side_effects "$end_of_start"
kill_proxy

# These variants need no reboot, because they start their service as their base template does.
[[ $1 != squid-allowlist && $1 != *-ipv6 ]] || exit 0
step "Reboot"
# This port is QEMU's monitor.
exec 3<>/dev/tcp/127.0.0.1/4444
echo 'sendkey ctrl-alt-delete' >&3
wait_until 600 "the second boot" has_booted 2
wait_for_proxy
use_proxy
if [ "$template" = squid-per-lease ]; then
    expect_ended_binding
    send_list 2
fi
