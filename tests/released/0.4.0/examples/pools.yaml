# A cheap pool that falls back to an expensive one, and a ceiling whose shares are freed after a minute.
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata: {name: cheap}
spec:
  fallbackPools: [expensive]
  external: {listFrom: {secretRef: {name: cheap, key: proxies}}}
  template: {spec: {mode: External}}
---
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata: {name: expensive}
spec:
  pricePerGB: "4.00"
  budgetPerDay: "20"
  external: {listFrom: {secretRef: {name: expensive, key: proxies}}}
  template: {spec: {mode: External}}
---
apiVersion: leases.crawl.example.com/v1alpha1
kind: ProxySite
metadata: {name: example.net}
spec:
  maxRequestsPerSecond: 0.2
  shareTimeoutSeconds: 60
