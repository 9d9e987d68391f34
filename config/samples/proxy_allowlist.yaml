# A proxy for clients that cannot send credentials, such as browsers. It accepts their networks.
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata:
  name: browsers-0
  labels:
    geo: eu
spec:
  provider: gcp
  placement:
    zone: europe-west1-b
    machineType: e2-micro
  auth:
    # The networks of the browsers, and the address from which the operator probes.
    allowedCIDRs:
    - 198.51.100.0/24
    - 203.0.113.10/32
