# PromQL queries, and their results in the two states that ../0.1.0/queries.yaml describes, and in a third one:
#   spent: as full, but a GB costs 4, and the budget is 10. The first lease has reported 7 pages, 3 refusals, 2 errors and 2 GB.
# The first query is that of the alert ProxyBudgetNearlySpent.
- query: sum(max by (namespace, pool_namespace, pool) (lease_apiserver_budget_spent_ratio) >= 0.8)
  results: {spent: 0.8}
- query: sum(lease_apiserver_usage_pages_total{namespace="crawlers", pool_namespace="crawlers", pool="eu"})
  results: {spent: 7}
- query: sum(lease_apiserver_usage_refusals_total{pool="eu"})
  results: {spent: 3}
- query: sum(lease_apiserver_usage_errors_total{pool="eu"})
  results: {spent: 2}
- query: sum(lease_apiserver_usage_bytes_total{pool="eu"})
  results: {spent: 2000000000}
- query: sum(lease_apiserver_usage_cost_total{pool="eu"})
  results: {spent: 8}
- query: sum(lease_apiserver_pool_scaling_leases{state=~"waiting|denied"}) - sum(lease_apiserver_pool_spare_leases)
  results: {banned: 0, full: 4}
