# The pool `eu` grows while crawlers wait for proxies, and shrinks as their leases end. See docs/scale/autoscaler.md.
# Shrinking deletes machines with their addresses. Before you end the dry run, hand the pool over as docs/fleet/gitops.md says.
apiVersion: autoscale.example.com/v1alpha1
kind: AutoScaler
metadata:
  name: eu
spec:
  targetRef:
    apiVersion: crawl.example.com/v1alpha1
    kind: ProxyPool
    name: eu
  minReplicas: 2
  maxReplicas: 5
  # Only the status shows what would be done.
  dryRun: true
  metrics:
  - name: leases
    type: LeaseDemand
    poolRef:
      name: eu
    # The leases for each proxy: with fewer than the maxLeases of the pool, some slots are free.
    targetPerReplica: 2
  behavior:
    # Machines need minutes to start, so keep them for a while.
    scaleDownStabilizationSeconds: 900
