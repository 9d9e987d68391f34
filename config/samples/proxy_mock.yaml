# A proxy at the provider "local" of config/providers/mock.yaml.
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata:
  name: mock-0
  labels:
    geo: local
spec:
  provider: local
  # Each lease gets a login of its own, which ends with the lease. At a real cloud, that is the default.
  auth:
    generate: true
    perLease: true
