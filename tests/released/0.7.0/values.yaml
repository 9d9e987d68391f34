# The values of an installation, and texts that the rendered objects must contain because of them.
# This release has added no value. These are from two-clouds.md and troubleshooting.md, and the alerts are new.
values:
  providerCredentialsSecret: cloud-credentials
  providers:
  - name: hetzner
    type: hetzner
    hetzner:
      tokenFile: /etc/proxy-operator-credentials/hetzner
      locations: [fsn1, nbg1]
      firewalls: [38]
      sshKeys: [ops]
  - name: digitalocean
    type: digitalocean
    digitalocean:
      tokenFile: /etc/proxy-operator-credentials/digitalocean
      regions: [fra1, ams3]
      sshKeys: [512189]
  secretNamespaces: [crawlers]
  leaseApiserver:
    extraEnv: [{name: RUST_LOG, value: "lease_apiserver::allocator=debug"}]
  prometheusRule: {enabled: true}
deployments:
  proxy-operator: ['"secretName":"cloud-credentials"', '"mountPath":"/etc/proxy-operator-credentials"']
  lease-apiserver: ['"value":"lease_apiserver::allocator=debug"']
prometheusRules:
  proxy-operator:
  - '"alert":"ProxyOpen"'
  - '"alert":"ProxyLoginsOutdated"'
  - '"alert":"ProxyUpdateHalted"'
  - '"alert":"ProxyPoolBelowSize"'
  - '"alert":"ProxyPasswordOverdue"'
