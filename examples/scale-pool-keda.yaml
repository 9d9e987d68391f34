# KEDA scales the pool `eu` with its demand. See docs/scale/demand.md.
# Shrinking deletes machines with their addresses. For a running pool, begin with its present size as minReplicaCount.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: proxypool-eu
  namespace: crawlers
spec:
  scaleTargetRef:
    apiVersion: crawl.example.com/v1alpha1
    kind: ProxyPool
    name: eu
  minReplicaCount: 2
  maxReplicaCount: 50
  # Instances need minutes to start, and a proxy drains its leases before it is deleted.
  cooldownPeriod: 900
  triggers:
  # Leases for each proxy. The template of the pool has maxLeases: 5.
  - type: prometheus
    metadata:
      serverAddress: http://prometheus.monitoring:9090
      query: |
        sum(lease_apiserver_pool_scaling_leases{namespace="crawlers", pool="eu", state=~"active|waiting|denied"})
      threshold: "4"
  # Exit IPs for the site that needs most of them. The pool has maxLeasesPerTarget: 1.
  - type: prometheus
    metadata:
      serverAddress: http://prometheus.monitoring:9090
      query: |
        sum(lease_apiserver_pool_scaling_largest_target_leases{namespace="crawlers", pool="eu"})
      threshold: "1"
