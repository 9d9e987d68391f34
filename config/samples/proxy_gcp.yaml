# A proxy on a small spot instance in a cloud. The providers file must have a provider "gcp";
# otherwise the condition Provisioned has the reason UnknownProvider.
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata:
  name: gcp-0
  labels:
    geo: eu
spec:
  provider: gcp
  placement:
    zone: europe-west1-b
    machineType: e2-micro
    spot: true
  auth:
    # The operator generates a key and stores it in the Secret gcp-0-proxy-auth.
    generate: true
    # Each lease gets a login of its own, which ends with the lease. See docs/fleet/logins.md.
    perLease: true
  # Installs a proxy server that checks these logins. Create the Secret with:
  #   kubectl create secret generic squid --from-file=cloud-init=config/cloud-init/squid-per-lease.yaml
  #   kubectl label secret squid crawl.example.com/cloud-init=true
  cloudInit:
    secretRef:
      name: squid
      key: cloud-init
  maxLeases: 10
  drainTimeoutSeconds: 600
