# A proxy at the provider "local" of config/providers/mock.yaml.
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata:
  name: mock-0
  labels:
    geo: local
spec:
  provider: local
  # The operator generates a password. Leases contain it. See docs/fleet/credentials.md.
  auth:
    generate: true
