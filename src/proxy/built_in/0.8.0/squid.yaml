#cloud-config
# An HTTP proxy with squid (Debian, Ubuntu). Clients must send the user name and password, and cannot
# reach private networks or the metadata server of the cloud. Every password works. The user name may have
# letters, digits and "._-".
packages: [squid, openssl]
write_files:
- path: /usr/local/sbin/proxy-setup
  permissions: "0700"
  content: |
    #!/bin/sh
    set -eu
    umask 077
    hash=$(printf %s '{{proxy.passwordBase64}}' | base64 -d | openssl passwd -6 -stdin)
    printf '%s:%s\n' '{{proxy.usernamePlain}}' "$hash" > /etc/squid/passwd
    chown proxy:proxy /etc/squid/passwd
    # squid appends key_extras to each line, and basic_ncsa_auth would take it for a part of the password.
    cat > /etc/squid/check-password <<'PROGRAM'
    #!/bin/sh
    set -e
    while read -r user password extras; do
      printf '%s %s\n' "$user" "$password"
    done | /usr/lib/squid/basic_ncsa_auth /etc/squid/passwd
    PROGRAM
    chmod 755 /etc/squid/check-password
    cat > /etc/squid/squid.conf <<'CONFIG'
    http_port {{proxy.port}}
    # Without this, squid warns for each request if the name of the machine is not in DNS.
    visible_hostname squid.invalid
    auth_param basic program /etc/squid/check-password
    # Without this, simultaneous requests with one user name share a verdict, whatever their passwords are.
    auth_param basic key_extras "%#{Proxy-Authorization}>h"
    auth_param basic realm proxy
    auth_param basic children 20 startup=1 idle=1
    auth_param basic credentialsttl 1 hour
    acl clients src {{proxy.allowedCIDRs}}
    acl users proxy_auth REQUIRED
    acl inside dst 0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.168.0.0/16
    acl inside dst ::/128 ::1 fc00::/7 fe80::/10
    acl mail port 25
    http_access deny !clients
    http_access deny !users
    http_access deny inside
    http_access deny mail
    http_access allow users
    http_access deny all
    cache deny all
    via off
    forwarded_for delete
    # squid adds a max-age to Cache-Control. Send only what the client sent.
    acl has_cache_control req_header Cache-Control .
    request_header_access Cache-Control deny all
    request_header_add Cache-Control "%'{Cache-Control}>h" has_cache_control
    request_header_access Proxy-Authorization deny all
    # A tunnel needs two files, and systemd allows only 1,024 by default.
    max_filedescriptors 16384
    # squid would ping each site, with the site's name in the packet.
    pinger_enable off
    access_log none
    # Only critical messages go to the journal, because a client or a site can cause the others with each request.
    cache_log /dev/null
    debug_options ALL,0
    shutdown_lifetime 1 seconds
    CONFIG
    # squid has the name "all" for all networks.
    sed -i 's|^acl clients src 0.0.0.0/0 ::/0$|acl clients src all|' /etc/squid/squid.conf
    chmod 644 /etc/squid/squid.conf
    touch /etc/squid/configured
# The package would start squid with its own configuration, and stopping that takes 30 s.
- path: /etc/systemd/system/squid.service.d/proxy-setup.conf
  content: |
    [Unit]
    ConditionPathExists=/etc/squid/configured
    StartLimitIntervalSec=0
    [Service]
    Restart=always
    RestartSec=2
    # A machine without swap hangs when its memory is full. With this limit, the kernel kills the proxy before that.
    MemoryMax=70%
    # These return the buffers of a closed tunnel to the system.
    # Otherwise, a tunnel takes half as much memory again over time.
    Environment=MALLOC_MMAP_THRESHOLD_=65535 MALLOC_TOP_PAD_=0
    # With -N, squid starts no separate worker, which would ignore these variables.
    ExecStart=
    ExecStart=/usr/sbin/squid -NsYC
runcmd:
- [/usr/local/sbin/proxy-setup]
- [systemctl, enable, squid]
- [systemctl, restart, squid]
