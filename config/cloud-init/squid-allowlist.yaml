#cloud-config
# An HTTP proxy with squid (Debian, Ubuntu) for clients that cannot send credentials, such as browsers.
# It serves only the networks in auth.allowedCIDRs. They must include the operator's address, because the
# operator probes the proxy. Clients cannot reach private networks or the metadata server of the cloud.
packages: [squid]
write_files:
- path: /usr/local/sbin/proxy-setup
  permissions: "0700"
  content: |
    #!/bin/sh
    set -eu
    cat > /etc/squid/squid.conf <<'CONFIG'
    http_port {{proxy.port}}
    acl clients src {{proxy.allowedCIDRs}}
    acl inside dst 0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.168.0.0/16
    acl inside dst ::/128 ::1 fc00::/7 fe80::/10
    acl mail port 25
    http_access deny !clients
    http_access deny inside
    http_access deny mail
    http_access allow clients
    http_access deny all
    cache deny all
    via off
    forwarded_for delete
    # squid adds a max-age to Cache-Control. Send only what the client sent.
    acl has_cache_control req_header Cache-Control .
    request_header_access Cache-Control deny all
    request_header_add Cache-Control "%'{Cache-Control}>h" has_cache_control
    access_log none
    shutdown_lifetime 1 seconds
    CONFIG
    chmod 644 /etc/squid/squid.conf
    touch /etc/squid/configured
# The package would start squid with its own configuration, and stopping that takes 30 s.
- path: /etc/systemd/system/squid.service.d/proxy-setup.conf
  content: |
    [Unit]
    ConditionPathExists=/etc/squid/configured
runcmd:
- [/usr/local/sbin/proxy-setup]
- [systemctl, enable, squid]
- [systemctl, restart, squid]
