#!/usr/bin/env bash
# Writes the disk, kernel and initrd of a Debian guest into a new folder: build-guest.sh FOLDER CODE_NAME
set -euo pipefail

work=$(mktemp -d "$1.XXXX")
trap 'rm -rf --one-file-system "$work"' EXIT
root=$work/root
packages=(
    linux-image-cloud-amd64 zstd systemd-sysv udev dbus kmod procps iproute2 cloud-init netplan.io ca-certificates
    containerd runc containernetworking-plugins iptables conntrack apparmor
)
# The proxy servers are only downloaded. The templates install them, from this folder. Debian 13 has no dante.
servers=(squid tinyproxy nftables)
[ "$2" != bookworm ] || servers+=(dante-server)
# shellcheck disable=SC2016
mmdebstrap --quiet --variant=apt --include="${packages[*]}" \
    --customize-hook='APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install -qq --download-only '"${servers[*]}" \
    --customize-hook='mkdir "$1/packages" && mv "$1"/var/cache/apt/archives/*.deb "$1/packages"' \
    "$2" "$root"
(cd "$root/packages" && dpkg-scanpackages . >Packages)
echo 'deb [trusted=yes] file:/packages ./' >"$root/etc/apt/sources.list"
cat >"$root/etc/cloud/cloud.cfg.d/99-guest.cfg" <<END
datasource_list: [NoCloud]
apt: {preserve_sources_list: true}
END
echo guest >"$root/etc/hostname"
echo '127.0.0.1 localhost guest' >"$root/etc/hosts"
printf 'nameserver %s\n' 198.18.0.1 2001:db8::1 >"$root/etc/resolv.conf"

install --strip "$(command -v kubelet)" "$(command -v kube-proxy)" "$root/usr/local/bin"
# The kernel's command line starts this on a node. The second disk is a tar archive.
cat >"$root/etc/systemd/system/node.service" <<END
[Service]
StateDirectory=node
WorkingDirectory=/var/lib/node
ExecStart=sh -c 'tar -xf /dev/vdb && exec ./node.sh'
StandardOutput=journal+console
END
systemctl --root "$root" disable containerd apt-daily.timer apt-daily-upgrade.timer
systemctl --root "$root" mask serial-getty@ttyS0

mkdir "$work/guest"
cp --dereference "$root"/{vmlinuz,initrd.img} "$work/guest"
mke2fs -q -t ext4 -d "$root" "$work/guest/disk" 8G
mv "$work/guest" "$1"
