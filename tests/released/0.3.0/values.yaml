# The values of an installation, and texts that the rendered Deployments and ClusterRoles must contain because of them.
values:
  operator:
    perProxyMetrics: false
  leaseApiserver:
    admission:
      grantParams: true
      params: [{apiGroups: [policy.example.com], resources: [sitelists]}]
  prometheusRule: {enabled: true, disabled: [ProxyListNotFollowed]}
deployments:
  proxy-operator:
  - --no-per-proxy-metrics
clusterRoles:
  lease-apiserver-admission-params:
  - '"resources":["sitelists"]'
