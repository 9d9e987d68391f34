# The pools that fleet-fixture.sh records. Their probes are frequent, and a busy machine cannot make them unhealthy.
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata: {name: gce}
spec:
  replicas: 1
  usePaidTime: true
  placements:
  - {zone: europe-west1-b, machineType: e2-micro, pricePerHour: "0.0084"}
  template:
    spec:
      provider: gcp
      auth: {generate: true, perLease: true}
      cloudInit: {secretRef: {name: squid-per-lease}}
      healthCheck: {intervalSeconds: 1, timeoutSeconds: 1, failureThreshold: 100}
---
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata: {name: generated}
spec:
  replicas: 1
  template:
    spec:
      provider: local
      auth: {generate: true, perLease: true, allowedCIDRs: [127.0.0.0/8]}
      cloudInit: {secretRef: {name: squid-per-lease}}
      deniedTargets: [news.example.org]
      healthCheck: {intervalSeconds: 1, timeoutSeconds: 1, failureThreshold: 100}
---
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata: {name: shared}
spec:
  replicas: 2
  placementPolicy: Spread
  placements: [{zone: local-a}, {zone: local-b}]
  replaceRequests: [{token: renewal-2027-01}]
  strategy: {maxSurge: 1}
  template:
    spec:
      provider: local
      auth: {secretRef: {name: login}}
      cloudInit: {secretRef: {name: squid}}
      healthCheck: {intervalSeconds: 1, timeoutSeconds: 1, failureThreshold: 100}
---
# The test expects as many members as `replicas`, which is 1 by default, so the list has one proxy.
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata: {name: listed}
spec:
  external: {listFrom: {secretRef: {name: list, key: proxies}}}
  template:
    spec:
      mode: External
      healthCheck: {intervalSeconds: 1, timeoutSeconds: 1, failureThreshold: 100}
---
# The mock's proxies speak no TLS, so no probe passes. This pool tries both placements, and then stops buying machines.
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata: {name: failing}
spec:
  replicas: 1
  placements: [{zone: local-a}, {zone: local-b}]
  template:
    spec:
      provider: local
      auth: {generate: true}
      scheme: https
      provisioningTimeoutSeconds: 15
      healthCheck: {intervalSeconds: 1, timeoutSeconds: 1}
