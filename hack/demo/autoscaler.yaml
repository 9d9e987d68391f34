# Adds proxies to the demo's pool while crawlers wait for one. See docs/scale/demand.md.
apiVersion: autoscale.example.com/v1alpha1
kind: AutoScaler
metadata:
  name: eu
spec:
  targetRef:
    apiVersion: crawl.example.com/v1alpha1
    kind: ProxyPool
    name: eu
  minReplicas: 3
  maxReplicas: 5
  pollIntervalSeconds: 5
  metrics:
  - name: leases
    type: LeaseDemand
    poolRef:
      name: eu
    targetPerReplica: 2
  behavior:
    # The pool keeps its size while you follow the tutorial.
    scaleDownStabilizationSeconds: 3600
