# A SOCKS5 proxy in a cloud. `scheme` must match the proxy server that cloudInit installs.
# A lease gets this proxy only if it has `schemes: [socks5]`.
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata:
  name: socks-0
  labels:
    geo: eu
spec:
  provider: gcp
  placement:
    zone: europe-west1-b
    machineType: e2-micro
  scheme: socks5
  port: 1080
  auth:
    generate: true
  # A Secret with config/cloud-init/dante.yaml. "Use another proxy server" in docs/fleet/credentials.md creates it.
  cloudInit:
    secretRef:
      name: dante
