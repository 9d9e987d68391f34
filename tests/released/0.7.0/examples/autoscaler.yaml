# From autoscaler.md.
apiVersion: autoscale.example.com/v1alpha1
kind: AutoScaler
metadata:
  name: shop
spec:
  targetRef: {name: shop}
  minReplicas: 2
  maxReplicas: 20
  dryRun: true
  preset: {readyAfterSeconds: 120}
  metrics:
  - name: requests
    type: Prometheus
    metricProfileRef: http-requests
    targetPerReplica: 100
    maxAgeSeconds: 120
