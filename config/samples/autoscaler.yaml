# The Deployment `shop` gets a replica for each 100 requests per second. See docs/scale/autoscaler.md.
apiVersion: autoscale.example.com/v1alpha1
kind: MetricProfile
metadata:
  name: http-requests
spec:
  # The name of a Prometheus server in the file of --metric-sources.
  source: main
  # The load of all replicas together.
  kind: Total
  unit: requests/s
  # The range must be at least four scrape intervals. Prometheus scrapes once a minute by default.
  query: sum(rate(http_requests_total{namespace="{{namespace}}", app="{{name}}"}[4m]))
  allowedNamespaces:
    names:
    - production
  # Old values remove no replicas. They may still add some.
  freshness:
    query: max(timestamp(http_requests_total{namespace="{{namespace}}", app="{{name}}"}))
    maxAgeSeconds: 120
  staleMayScaleUp: true
  # Counts the pods that are in the value, so that missing ones do not look like less load.
  replicaCoverage:
    query: count(sum by (instance) (rate(http_requests_total{namespace="{{namespace}}", app="{{name}}"}[4m])))
---
apiVersion: autoscale.example.com/v1alpha1
kind: AutoScaler
metadata:
  name: shop
spec:
  targetRef:
    name: shop
  minReplicas: 2
  maxReplicas: 20
  # Only the status shows what would be done.
  dryRun: true
  # The recommended settings, for replicas that need two minutes to start.
  preset: {readyAfterSeconds: 120}
  metrics:
  - name: requests
    type: Prometheus
    metricProfileRef: http-requests
    targetPerReplica: "100"
    maxAgeSeconds: 120
  # If the metrics fail for five minutes, keep at least this many.
  onFailure:
    afterSeconds: 300
    floorReplicas: 4
  # At least 6 replicas on working days from 8 to 18 o'clock.
  floors:
  - minReplicas: 6
    schedule: 0 8 * * 1-5
    durationSeconds: 36000
    timeZone: Europe/Berlin
