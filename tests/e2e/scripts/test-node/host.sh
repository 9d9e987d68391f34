# Starts what a QEMU guest of `make test-node` needs on its host: a network, a control plane, DNS and a web site.
# The script of each part sets `dir` and sources this file. The host is 198.18.0.1, and the guest is 198.18.0.2.
# shellcheck shell=bash

. hack/lib/local-system.sh
[ "$$" = 1 ] || fail "this changes the network: run it with make test-node, which gives it namespaces of its own"
rm -rf "${dir:?}"
mkdir -p "$dir"/{logs,pids,pki}
trap '[ "$?" = 0 ] || { show_logs; kubectl get pods,events --all-namespaces --request-timeout=20s; }' EXIT
trap 'trap - EXIT; exit 130' INT TERM
unset {http,https,all,no}_proxy {HTTP,HTTPS,ALL,NO}_PROXY
readonly pki=$dir/pki
export KUBECONFIG=$PWD/$pki/admin.kubeconfig

# expect WHAT EXPECTED ACTUAL
expect() {
    [ "$2" = "$3" ] || fail "$1: expected \"$2\", got \"$3\""
    echo "ok: $1"
}

# certificate NAME SUBJECT [FLAG ...]: writes a key and a certificate, which is self-signed unless the flags name a CA.
certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout "$pki/$1.key" -out "$pki/$1.crt" \
        -subj "$2" "${@:3}" 2>>"$dir/logs/openssl.log"
}

# issue CA NAME SUBJECT [FLAG ...]: writes a key and a certificate that this CA has signed.
issue() {
    certificate "${@:2}" -CA "$pki/$1.crt" -CAkey "$pki/$1.key" -addext basicConstraints=CA:FALSE
}

# kubeconfig NAME SUBJECT: writes a kubeconfig with a new client certificate.
kubeconfig() {
    issue ca "$@"
    cat >"$pki/$1.kubeconfig" <<END
clusters: [{name: test, cluster: {server: "https://198.18.0.1:6443", certificate-authority: ca.crt}}]
users: [{name: test, user: {client-certificate: $1.crt, client-key: $1.key}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
current-context: test
END
}

# start_guest SECOND_DISK KERNEL_ARGUMENTS [FLAG ...]: the guest's log is its console.
start_guest() {
    local kernel="root=/dev/vda rw console=ttyS0 net.ifnames=0 mitigations=off no_timer_check quiet"
    start guest qemu-system-x86_64 -accel tcg -cpu Westmere -nodefaults -display none -serial stdio \
        -kernel "$GUEST/vmlinuz" -initrd "$GUEST/initrd.img" -append "$kernel systemd.default_timeout_start_sec=600 $2" \
        -drive "file=$GUEST/disk,format=raw,if=virtio,snapshot=on" -drive "file=$1,format=raw,if=virtio,readonly=on" \
        -nic tap,ifname=guest,script=no,downscript=no,model=virtio-net-pci -device virtio-rng-pci "${@:3}"
}

step "Start a network, a control plane, DNS and a web site"
ip link set lo up
ip tuntap add guest mode tap
ip link set guest up
# The templates refuse private targets. These ranges are reserved for benchmarks and documentation.
ip address add 198.18.0.1/24 dev guest
ip address add 2001:db8::1/64 dev guest nodad
# The addresses of pods and Services are reached through the guest.
ip route add 198.19.0.0/16 via 198.18.0.2
# The site also has private addresses.
ip address add 10.0.0.1/32 dev lo
ip address add fd00::1/128 dev lo

certificate ca /CN=ca
certificate front-proxy-ca /CN=front-proxy-ca
issue front-proxy-ca front-proxy /CN=front-proxy
issue ca server /CN=kube-apiserver -addext subjectAltName=IP:198.18.0.1,IP:198.19.1.1,DNS:kubernetes.default.svc
kubeconfig admin /O=system:masters/CN=admin

start etcd etcd --data-dir "$dir/etcd" --unsafe-no-fsync --log-level warn
start kube-apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 198.18.0.1 \
    --service-cluster-ip-range 198.19.1.0/24 --authorization-mode Node,RBAC --client-ca-file "$pki/ca.crt" \
    --tls-cert-file "$pki/server.crt" --tls-private-key-file "$pki/server.key" \
    --service-account-issuer https://kubernetes.default.svc \
    --service-account-key-file "$pki/server.crt" --service-account-signing-key-file "$pki/server.key" \
    --kubelet-client-certificate "$pki/admin.crt" --kubelet-client-key "$pki/admin.key" \
    --kubelet-preferred-address-types InternalIP \
    --proxy-client-cert-file "$pki/front-proxy.crt" --proxy-client-key-file "$pki/front-proxy.key" \
    --requestheader-client-ca-file "$pki/front-proxy-ca.crt" --requestheader-allowed-names front-proxy \
    --requestheader-username-headers X-Remote-User --requestheader-group-headers X-Remote-Group \
    --requestheader-extra-headers-prefix X-Remote-Extra-
wait_until 120 "the start of kube-apiserver" curl --fail --cacert "$pki/ca.crt" https://198.18.0.1:6443/readyz

cat >"$dir/Corefile" <<END
. {
    template ANY ANY unknown.example.com {
        rcode NXDOMAIN
    }
    hosts /dev/null example.com {
        198.18.0.1 shop.example.com
        2001:db8::1 shop.example.com
        10.0.0.1 private.example.com
        fd00::1 private.example.com
    }
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG test
    }
}
END
start coredns coredns -conf "$dir/Corefile"
start site tests/e2e/scripts/test-node/shop.py
