#cloud-config
# An HTTP proxy with tinyproxy (Debian, Ubuntu), for instances with little memory. Clients must send the
# user name and password, which may have letters, digits and "._-". A firewall keeps them away from private
# networks, the metadata server of the cloud and port 25.
# With this, cloud-init installs the packages even if one index of apt cannot be fetched.
package_update: true
packages: [tinyproxy, nftables]
write_files:
- path: /usr/local/sbin/proxy-setup
  permissions: "0700"
  content: |
    #!/bin/sh
    set -eu
    umask 077
    cat > /etc/tinyproxy/tinyproxy.conf <<'CONFIG'
    User tinyproxy
    Group tinyproxy
    Port {{proxy.port}}
    Timeout 600
    MaxClients 2000
    DefaultErrorFile "/usr/share/tinyproxy/default.html"
    Syslog On
    # tinyproxy logs each request that fails as an error.
    LogLevel Critical
    DisableViaHeader Yes
    BasicAuth {{proxy.usernamePlain}} {{proxy.passwordPlain}}
    CONFIG
    for network in {{proxy.allowedCIDRs}}; do
      echo "Allow $network" >> /etc/tinyproxy/tinyproxy.conf
    done
    chown root:tinyproxy /etc/tinyproxy/tinyproxy.conf
    chmod 640 /etc/tinyproxy/tinyproxy.conf
    touch /etc/tinyproxy/configured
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
# tinyproxy starts only once the firewall is loaded. The firewall needs the resolvers of the network, and
# nftables.service removes all rules when it starts or stops.
- path: /etc/systemd/system/tinyproxy.service.d/proxy-setup.conf
  content: |
    [Unit]
    ConditionPathExists=/etc/tinyproxy/configured
    After=network-online.target nftables.service
    Wants=network-online.target
    PartOf=nftables.service
    StartLimitIntervalSec=0
    [Service]
    ExecStartPre=+/usr/local/sbin/proxy-firewall tinyproxy
    Restart=always
    RestartSec=2
    # A machine without swap hangs when its memory is full. With this limit, the kernel kills the proxy before that.
    MemoryMax=70%
    # Each client needs two files and a thread. With 512 MiB, the default limits allow about 500 clients.
    LimitNOFILE=16384
    LimitNPROC=infinity
    TasksMax=infinity
runcmd:
- [/usr/local/sbin/proxy-setup]
- [systemctl, enable, tinyproxy]
- [systemctl, restart, tinyproxy]
