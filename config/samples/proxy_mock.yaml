# A proxy at the provider "local" of config/providers/mock.yaml.
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata:
  name: mock-0
  labels:
    geo: local
spec:
  provider: local
  # Each lease gets a login of its own, which ends with the lease. See docs/fleet/logins.md.
  auth:
    generate: true
    perLease: true
