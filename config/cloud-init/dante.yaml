#cloud-config
# A SOCKS5 proxy with dante, for a Proxy with `scheme: socks5`. Clients must send the user name and
# password, and cannot reach private networks. Every password works. The user name becomes a system user
# that cannot log in. Use Ubuntu 24.04 or Debian 12: Debian 13 has no package dante-server.
# With this, cloud-init installs the packages even if one index of apt cannot be fetched.
package_update: true
packages: [dante-server, openssl]
write_files:
- path: /usr/local/sbin/proxy-setup
  permissions: "0700"
  content: |
    #!/bin/sh
    set -eu
    umask 077
    user={{proxy.usernamePlain}}
    id -u "$user" >/dev/null 2>&1 || useradd --system --no-create-home --shell /usr/sbin/nologin "$user"
    hash=$(printf %s '{{proxy.passwordBase64}}' | base64 -d | openssl passwd -6 -stdin)
    usermod --password "$hash" "$user"
    device=$({ ip -o -4 route show default; ip -o -6 route show default; } | sed -nE '1s/.* dev ([^ ]+).*/\1/p')
    {
      # Unlike logoutput, this leaves out the errors of single clients.
      echo "errorlog: syslog"
      echo "internal: 0.0.0.0 port = {{proxy.port}}"
      if ip -o -6 address show dev "$device" scope global | grep -q inet6; then
        echo "internal: :: port = {{proxy.port}}"
      fi
      # An IPv4 address without a route is no reason to prefer the IPv4 addresses of sites.
      ip -o -4 route show default | grep -q . || echo "external.protocol: ipv6"
      echo "external: $device"
      echo "clientmethod: none"
      echo "socksmethod: username"
      echo "user.privileged: root"
      echo "user.unprivileged: nobody"
      for network in {{proxy.allowedCIDRs}}; do
        echo "client pass { from: $network to: 0/0 }"
      done
      for inside in 0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.168.0.0/16 \
                    ::/127 fc00::/7 fe80::/10; do
        echo "socks block { from: 0/0 to: $inside }"
      done
      echo "socks block { from: 0/0 to: 0/0 port = 25 }"
      echo "socks pass { from: 0/0 to: 0/0 command: connect }"
    } > /etc/danted.conf
# dante ends if the network device has no address yet, as happens at a reboot.
- path: /etc/systemd/system/danted.service.d/proxy-setup.conf
  content: |
    [Unit]
    After=network-online.target
    Wants=network-online.target
    StartLimitIntervalSec=0
    [Service]
    Restart=always
    RestartSec=2
    # A machine without swap hangs when its memory is full. With this limit, the kernel kills the proxy before that.
    MemoryMax=70%
runcmd:
- [/usr/local/sbin/proxy-setup]
- [systemctl, enable, danted]
- [systemctl, restart, danted]
