# Lets the operator of the image buy a machine at a fake Compute Engine, and boots the guest with the user data of that
# machine. template.sh and built-in.sh source this file after host.sh.
# shellcheck shell=bash disable=SC2154

readonly cloud=http://127.0.0.1:7070
PATH=target/image/root/usr/local/bin:$PATH

# start_operator_and_cloud [FLAG ...]: the provider is `gcp`, and its first machine gets the guest's address.
start_operator_and_cloud() {
    kubectl create -f config/crd
    kubectl wait --for=condition=Established crds --all
    echo 'settings: {addresses: [198.18.0.2]}' >"$dir/cloud.yaml"
    start fake-gce "$bin/fake-gce" --listen "${cloud#http://}" --script "$dir/cloud.yaml"
    wait_until 60 "the start of the fake cloud" curl --silent --fail "$cloud/fake/created"
    jq -n --arg uri "$cloud/fake/token" \
        '{type: "authorized_user", client_id: "id", client_secret: "any", refresh_token: "any", token_uri: $uri}' >"$dir/google.json"
    cat >"$dir/providers.yaml" <<END
providers:
- name: gcp
  type: gcp
  gcp: {project: test, zones: [europe-west1-b], endpoint: "$cloud", credentialsFile: "$dir/google.json"}
END
    start proxy-operator proxy-operator --providers-config "$dir/providers.yaml" --leader-elect-namespace default "$@"
}

read_user_data() {
    curl --silent --fail --oauth2-bearer any "$cloud/compute/v1/projects/test/zones/europe-west1-b/instances" |
        jq -ej '.items[0].metadata.items[] | select(.key == "user-data") | .value' >"$dir/seed/user-data"
}

# buy_machine SPEC: creates the Proxy `guest`, and waits until the cloud has its user data.
buy_machine() {
    kubectl create -f - <<END
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata: {name: guest}
spec: $1
END
    mkdir "$dir/seed"
    wait_until 120 "the creation of the instance" read_user_data
}

# has_booted TIMES: whether cloud-init has finished at least this often.
has_booted() { [ "$(grep -aoE 'Cloud-init v.* finished at .* seconds' "$dir/logs/guest.log" | sort -u | wc -l)" -ge "$1" ]; }

# boot_machine ADDRESS COMMAND: boots the guest, which runs the command before cloud-init installs any package.
boot_machine() {
    local prefix=24 ip_version=4
    [[ $1 != *:* ]] || prefix=64 ip_version=6
    echo '{instance-id: guest, local-hostname: guest}' >"$dir/seed/meta-data"
    # The guest's address ends with 2, and the host's with 1.
    cat >"$dir/seed/network-config" <<END
version: 2
ethernets: {eth0: {addresses: ["$1/$prefix"], accept-ra: false, gateway$ip_version: "${1%2}1"}}
END
    # A cloud adds its own data to ours. Here that is the shell for `in_guest`, and the caller's command.
    cat >"$dir/seed/vendor-data" <<END
#cloud-config
bootcmd:
- systemd-run --no-block systemd-socket-activate --listen 2222 --accept --inetd /bin/sh
- $2
END
    genisoimage -quiet -volid cidata -joliet -rock -output "$dir/seed.iso" "$dir/seed"
    start_guest "$dir/seed.iso" systemd.journald.forward_to_console -m 512 -monitor tcp:127.0.0.1:4444,server,nowait
    wait_until 1200 "the end of cloud-init" has_booted 1
}
