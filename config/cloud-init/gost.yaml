#cloud-config
# A proxy with gost 3. It serves HTTP and SOCKS5 on one port; the `scheme` of the Proxy selects which of
# them leases get. The image must contain /usr/local/bin/gost, because distributions have no package.
# Clients must send the user name and password. Every user name and password works. A firewall keeps
# clients away from private networks, the metadata server of the cloud and port 25.
# With this, cloud-init installs the packages even if one index of apt cannot be fetched.
package_update: true
packages: [nftables]
write_files:
- path: /usr/local/sbin/proxy-setup
  permissions: "0700"
  content: |
    #!/usr/bin/python3
    import base64, json, os
    text = lambda value: base64.b64decode(value).decode()
    os.umask(0o077)
    config = {
        "services": [{
            "name": "proxy",
            "addr": ":{{proxy.port}}",
            "admission": "clients",
            "handler": {"type": "auto", "auth": {
                "username": text("{{proxy.usernameBase64}}"),
                "password": text("{{proxy.passwordBase64}}"),
            }},
            "listener": {"type": "tcp"},
        }],
        "admissions": [{
            "name": "clients", "whitelist": True,
            "matchers": "{{proxy.allowedCIDRs}}".split(),
        }],
        # gost logs each request, and each one that fails as an error.
        "log": {"level": "fatal"},
    }
    os.makedirs("/etc/gost", exist_ok=True)
    with open("/etc/gost/gost.json", "w") as file:
        json.dump(config, file)
- path: /usr/local/sbin/proxy-firewall
  permissions: "0700"
  content: |
    #!/bin/sh
    # Keeps the processes of a user away from private networks and mail servers: proxy-firewall USER
    set -eu
    # A DNS answer that is too long for UDP comes over TCP. Clients can open TCP connections too, so only
    # the machine's own resolvers are allowed.
    resolvers=$(sed -nE \
      -e 's/^nameserver\s+([0-9]+(\.[0-9]+){3})(\s.*)?$/ip daddr \1 tcp dport 53 accept/p' \
      -e 's/^nameserver\s+([0-9a-fA-F]*:[0-9a-fA-F:]+)([%[:space:]].*)?$/ip6 daddr \1 tcp dport 53 accept/p' \
      /etc/resolv.conf)
    nft -f - <<RULES
    add table inet proxy
    delete table inet proxy
    table inet proxy {
      chain refuse {
        meta l4proto tcp reject with tcp reset
        drop
      }
      chain server {
        # Only the packet that opens a connection is checked, so clients in private networks get answers.
        tcp flags & (syn | ack) != syn accept
        # Clients cannot make the server send UDP, so these are its own DNS queries.
        udp dport 53 accept
        $resolvers
        ip daddr { 0.0.0.0/8, 10.0.0.0/8, 100.64.0.0/10, 127.0.0.0/8 } goto refuse
        ip daddr { 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16 } goto refuse
        ip6 daddr { ::/127, fc00::/7, fe80::/10 } goto refuse
        tcp dport 25 goto refuse
      }
      chain output {
        type filter hook output priority filter
        meta skuid $1 jump server
      }
    }
    RULES
# gost starts only once the firewall is loaded. The firewall needs the resolvers of the network, and
# nftables.service removes all rules when it starts or stops.
- path: /etc/systemd/system/gost.service
  content: |
    [Unit]
    After=network-online.target nftables.service
    Wants=network-online.target
    PartOf=nftables.service
    StartLimitIntervalSec=0
    [Service]
    User=gost
    AmbientCapabilities=CAP_NET_BIND_SERVICE
    ExecStartPre=+/usr/local/sbin/proxy-firewall gost
    ExecStart=/usr/local/bin/gost -C /etc/gost/gost.json
    Restart=always
    RestartSec=2
    # A machine without swap hangs when its memory is full. With this limit, the kernel kills the proxy before that.
    MemoryMax=70%
    [Install]
    WantedBy=multi-user.target
runcmd:
- [/usr/local/sbin/proxy-setup]
- id -u gost || useradd --system --no-create-home --shell /usr/sbin/nologin gost
- [chown, -R, gost, /etc/gost]
- [systemctl, daemon-reload]
- [systemctl, enable, gost]
- [systemctl, restart, gost]
