# From two-clouds.md.
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata:
  name: two-clouds
spec:
  replicas: 4
  usePaidTime: true
  placementPolicy: Spread
  placements:
  - {provider: hetzner, zone: fsn1, pricePerHour: "0.007"}
  - {provider: hetzner, zone: nbg1, pricePerHour: "0.007"}
  - {provider: digitalocean, zone: fra1, pricePerHour: "0.009"}
  - {provider: digitalocean, zone: ams3, pricePerHour: "0.009"}
  template:
    spec:
      provider: hetzner
      auth: {generate: true, perLease: true}
      cloudInit: {secretRef: {name: squid}}
---
# From hetzner.md.
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata:
  name: two-types
spec:
  replicas: 3
  usePaidTime: true
  placements:
  - {zone: fsn1, pricePerHour: "0.007"}
  - {zone: nbg1, pricePerHour: "0.007"}
  - {zone: fsn1, machineType: cpx12, pricePerHour: "0.014"}
  template:
    spec:
      provider: hetzner
      auth: {generate: true, perLease: true}
      cloudInit: {secretRef: {name: squid}}
---
# From existing-vms.md, with the patch of logins.md.
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata:
  name: old-vm
  labels: {geo: ca}
spec:
  mode: External
  endpoint: {host: 203.0.113.7, port: 3128}
  auth: {secretRef: {name: old-vm-key}, perLease: true}
