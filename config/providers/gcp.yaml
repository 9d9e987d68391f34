# A providers file (--providers-config) with a project of Compute Engine. docs/providers/gcp.md
# describes all keys and their defaults.
providers:
# The name for Proxy.spec.provider.
- name: gcp
  type: gcp
  gcp:
    project: my-project
    # The zones that proxies may use. The first is the default.
    zones: [europe-west1-b, europe-west1-c, europe-west4-a]
    # Default: application default credentials, such as workload identity.
    credentialsFile: /etc/proxy-operator-credentials/key.json
    machineType: e2-micro
    # Only this default gets the built-in proxy server. With another image, see docs/providers/gcp.md.
    image: projects/ubuntu-os-cloud/global/images/family/ubuntu-2404-lts-amd64
    # Without a type, Compute Engine chooses one that fits the machine type.
    disk: {sizeGigabytes: 10}
    network: default
    # The firewall rule for the proxies' port applies to this tag.
    networkTags: [crawl-proxy]
    labels: {team: crawl}
