# PromQL queries, and their results in the two states that ../0.1.0/queries.yaml describes.
# The first two queries are those of the example for KEDA.
- query: sum(lease_apiserver_pool_scaling_leases{namespace="crawlers", pool="eu", state=~"active|waiting|denied"})
  results: {banned: 0, full: 6}
- query: sum(lease_apiserver_pool_scaling_largest_target_leases{namespace="crawlers", pool="eu"})
  results: {banned: 0, full: 4}
- query: sum(lease_apiserver_pool_scaling_leases{state="denied_in_cooldown"})
  results: {banned: 4, full: 0}
