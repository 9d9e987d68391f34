apiVersion: autoscale.example.com/v1alpha1
kind: MetricProfile
metadata:
  name: order-service-total-qps
spec:
  source: main
  # The range is four of the scrape intervals that a replay assumes, which are 15 s. For a cluster, see config/samples/autoscaler.yaml.
  query: sum(rate(http_requests_total{namespace="{{namespace}}", service="{{name}}"}[1m]))
  kind: Total
  unit: requests/s
