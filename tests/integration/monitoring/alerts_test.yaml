# Cases for `promtool test rules`. Each lists all alerts that fire, so it also shows that the others do not.
# Each value of a series stands for one minute. `1x4` is a 1 and four more, `0+2x4` counts from 0 in
# four steps of 2, `_` is a missing sample, and `stale` ends the series.
# real_prometheus.rs checks that the servers export these series with these labels.
rule_files: [../../../charts/proxy-operator/monitoring/alerts.yaml]
evaluation_interval: 1m
tests:
- name: both servers lose their leader, first briefly and then for good
  interval: 1m
  input_series:
  - {series: 'proxy_operator_leader{job="o", instance="1"}', values: 1x4 0 0 1x3 stale}
  - {series: 'proxy_operator_leader{job="o", instance="2"}', values: 0x20}
  - {series: 'lease_apiserver_leader{job="l", instance="1"}', values: 1x4 0 0 1x3 stale}
  - {series: 'lease_apiserver_leader{job="l", instance="2"}', values: 0x20}
  promql_expr_test:
  - {expr: &firing 'sum without (alertstate, severity) (ALERTS{alertstate="firing"})', eval_time: 6m, exp_samples: []}
  - {expr: *firing, eval_time: 10m, exp_samples: []}
  - expr: *firing
    eval_time: 14m
    exp_samples:
    - {labels: '{alertname="LeaseAPIDown"}', value: 1}
  - expr: *firing
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="LeaseAPIDown"}', value: 1}
    - {labels: '{alertname="ProxyOperatorDown"}', value: 1}

- name: reconciles fail for long; those of other operators do not count
  interval: 1m
  input_series:
  - &operator {series: 'proxy_operator_leader{job="o", instance="1"}', values: 1x90}
  - &lease-api {series: 'lease_apiserver_leader{job="l", instance="1"}', values: 1x90}
  - {series: 'controller_runtime_reconcile_total{job="o", instance="1", controller="pool", result="error"}', values: 0+1x80}
  - {series: 'controller_runtime_reconcile_total{job="o", instance="1", controller="proxy", result="error"}', values: 0+1x20 20x60}
  - {series: 'controller_runtime_reconcile_total{job="other", instance="1", controller="pod", result="error"}', values: 0+1x80}
  promql_expr_test:
  - {expr: *firing, eval_time: 50m, exp_samples: []}
  - expr: *firing
    eval_time: 70m
    exp_samples:
    - {labels: '{alertname="ProxyOperatorReconcileErrors", controller="pool"}', value: 1}

- name: server errors rise from 1 % to 9 %; denials and kube-apiserver do not count
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'apiserver_request_total{job="l", instance="1", verb="POST", resource="proxyleases", subresource="", code="409"}', values: 0+100x60}
  - {series: 'apiserver_request_total{job="l", instance="1", verb="POST", resource="proxyleases", subresource="", code="500"}', values: 0+1x30 40+10x29}
  - {series: 'apiserver_request_total{job="kube", instance="1", verb="POST", resource="proxyleases", subresource="", code="503"}', values: 0+100x60}
  promql_expr_test:
  - {expr: *firing, eval_time: 30m, exp_samples: []}
  - expr: *firing
    eval_time: 50m
    exp_samples:
    - {labels: '{alertname="LeaseAPIErrors"}', value: 1}

- name: renewals begin to fail in batches that succeed; denied items do not count, and good reports hide nothing
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'apiserver_request_total{job="l", instance="1", verb="create", resource="proxyleases", subresource="report", code="201"}', values: 0+100x60}
  - {series: 'apiserver_batch_items_total{job="l", instance="1", resource="proxyleases", subresource="report", code="201"}', values: 0+5000x60}
  - {series: 'apiserver_batch_items_total{job="l", instance="1", resource="proxyleases", subresource="report", code="403"}', values: 0+1000x60}
  - {series: 'apiserver_batch_items_total{job="l", instance="1", resource="proxyleases", subresource="renew", code="201"}', values: 0+100x30 3000x29}
  - {series: 'apiserver_batch_items_total{job="l", instance="1", resource="proxyleases", subresource="renew", code="500"}', values: 0+1x30 130+100x29}
  promql_expr_test:
  - {expr: *firing, eval_time: 30m, exp_samples: []}
  - expr: *firing
    eval_time: 50m
    exp_samples:
    - {labels: '{alertname="LeaseAPIErrors"}', value: 1}

- name: creates fail while many items succeed, and later the items fail too
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'apiserver_request_total{job="l", instance="1", verb="create", resource="proxyleases", subresource="", code="500"}', values: 0+10x60}
  - {series: 'apiserver_request_total{job="l", instance="1", verb="create", resource="proxyleases", subresource="report", code="201"}', values: 0+100x60}
  - {series: 'apiserver_batch_items_total{job="l", instance="1", resource="proxyleases", subresource="report", code="201"}', values: 0+5000x60}
  - {series: 'apiserver_batch_items_total{job="l", instance="1", resource="proxyleases", subresource="report", code="500"}', values: 0x30 5000+5000x29}
  promql_expr_test:
  - expr: *firing
    eval_time: 30m
    exp_samples:
    - {labels: '{alertname="LeaseAPIErrors"}', value: 1}
  - expr: *firing
    eval_time: 50m
    exp_samples:
    - {labels: '{alertname="LeaseAPIErrors"}', value: 1}

- name: the store fills up
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'lease_apiserver_store_bytes', values: 79x20 81x20 100x10}
  - {series: 'lease_apiserver_store_capacity_bytes', values: 100x55}
  - {series: 'lease_apiserver_store_full', values: 0x41 1x10}
  promql_expr_test:
  - {expr: *firing, eval_time: 20m, exp_samples: []}
  - expr: *firing
    eval_time: 40m
    exp_samples:
    - {labels: '{alertname="LeaseStoreNearlyFull"}', value: 1}
  - expr: *firing
    eval_time: 45m
    exp_samples:
    - {labels: '{alertname="LeaseStoreFull"}', value: 1}
    - {labels: '{alertname="LeaseStoreNearlyFull"}', value: 1}

- name: one replica's certificate ends 14 days and 30 minutes after the start
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'lease_apiserver_certificate_expiry_timestamp_seconds{instance="1"}', values: 1211400x60}
  - {series: 'lease_apiserver_certificate_expiry_timestamp_seconds{instance="2"}', values: 7776000x60}
  promql_expr_test:
  - {expr: *firing, eval_time: 30m, exp_samples: []}
  - expr: *firing
    eval_time: 50m
    exp_samples:
    - {labels: '{alertname="LeaseAPICertificateExpiring"}', value: 1}

- name: leases wait and are denied in turn; a full pool and a burst are fine
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'lease_apiserver_pool_scaling_leases{namespace="a", pool="small", state="waiting"}', values: 3x9 0x10}
  - {series: 'lease_apiserver_pool_scaling_leases{namespace="a", pool="small", state="denied"}', values: 0x9 2x10}
  - {series: 'lease_apiserver_pool_scaling_leases{namespace="a", pool="full", state="active"}', values: 50x20}
  - {series: 'lease_apiserver_pool_scaling_leases{namespace="a", pool="burst", state="waiting"}', values: 9x9 0x10}
  - {series: 'lease_apiserver_pool_spare_leases{namespace="a", pool="small"}', values: 0x20}
  - {series: 'lease_apiserver_pool_spare_leases{namespace="a", pool="full"}', values: 0x20}
  - {series: 'lease_apiserver_pool_spare_leases{namespace="a", pool="burst"}', values: 0x20}
  promql_expr_test:
  - {expr: *firing, eval_time: 10m, exp_samples: []}
  - expr: *firing
    eval_time: 18m
    exp_samples:
    - {labels: '{alertname="ProxyPoolExhausted", namespace="a", pool="small"}', value: 1}

- name: spare leases of crawlers that have exits are fine, but hide no other lease
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'lease_apiserver_pool_scaling_leases{namespace="a", pool="busy", state="waiting"}', values: 2x20}
  - {series: 'lease_apiserver_pool_spare_leases{namespace="a", pool="busy"}', values: 2x20}
  - {series: 'lease_apiserver_pool_scaling_leases{namespace="a", pool="small", state="waiting"}', values: 3x20}
  - {series: 'lease_apiserver_pool_spare_leases{namespace="a", pool="small"}', values: 2x20}
  promql_expr_test:
  - expr: *firing
    eval_time: 18m
    exp_samples:
    - {labels: '{alertname="ProxyPoolExhausted", namespace="a", pool="small"}', value: 1}

- name: a site bans most exits, or the crawlers of another namespace; half of a pool and an empty pool are fine
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'lease_apiserver_pool_banned_proxies{namespace="a", pool="most"}', values: 6x10}
  - {series: 'lease_apiserver_pool_leasable_proxies{namespace="a", pool="most"}', values: 10x10}
  - {series: 'lease_apiserver_pool_banned_proxies{namespace="a", pool="half"}', values: 5x10}
  - {series: 'lease_apiserver_pool_leasable_proxies{namespace="a", pool="half"}', values: 10x10}
  - {series: 'lease_apiserver_pool_banned_proxies{namespace="a", pool="shared"}', values: 2x10}
  - {series: 'lease_apiserver_pool_leasable_proxies{namespace="a", pool="shared"}', values: 10x10}
  - {series: 'lease_apiserver_pool_banned_proxies{namespace="a", pool="empty"}', values: 0x10}
  - {series: 'lease_apiserver_pool_leasable_proxies{namespace="a", pool="empty"}', values: 0x10}
  - {series: 'lease_apiserver_pool_scaling_leases{namespace="a", pool="shared", state="denied_in_cooldown"}', values: 4x10}
  promql_expr_test:
  - {expr: *firing, eval_time: 4m, exp_samples: []}
  - expr: *firing
    eval_time: 8m
    exp_samples:
    - {labels: '{alertname="ProxyPoolBanned", namespace="a", pool="most"}', value: 1}
    - {labels: '{alertname="ProxyPoolBanned", namespace="a", pool="shared"}', value: 1}

- name: a cloud refuses a call every five or ten minutes, until the token is renewed
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'proxy_operator_provider_requests_total{provider="expired", op="get", result="unauthenticated"}', values: _x5 1x4 2x4 3x4 4x4 5x30}
  - {series: 'proxy_operator_provider_requests_total{provider="read-only", op="get", result="forbidden"}', values: _x5 1x9 2x9 3x35}
  - {series: 'proxy_operator_provider_requests_total{provider="fine", op="get", result="ok"}', values: 0+1x60}
  - {series: 'proxy_operator_provider_requests_total{provider="fine", op="get", result="transient"}', values: 0+1x60}
  - {series: 'proxy_operator_provider_requests_total{provider="once", op="get", result="forbidden"}', values: _x5 1x55}
  promql_expr_test:
  - {expr: *firing, eval_time: 9m, exp_samples: []}
  - expr: *firing
    eval_time: 24m
    exp_samples:
    - {labels: '{alertname="CloudCredentialsRefused", provider="expired"}', value: 1}
    - {labels: '{alertname="CloudCredentialsRefused", provider="read-only"}', value: 1}
  - {expr: *firing, eval_time: 45m, exp_samples: []}

- name: proxies refuse their password; other failures and a short refusal are fine
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  # Two replicas export the same pool, and one Proxy has no pool.
  - {series: 'proxy_operator_pool_credentials_refused_proxies{namespace="a", pool="eu", instance="1"}', values: 0 2x19}
  - {series: 'proxy_operator_pool_credentials_refused_proxies{namespace="a", pool="eu", instance="2"}', values: 0 2x19}
  - {series: 'proxy_operator_pool_credentials_refused_proxies{namespace="a", pool="", instance="1"}', values: 0 1x19}
  - {series: 'proxy_operator_pool_credentials_refused_proxies{namespace="b", pool="eu", instance="1"}', values: 0 1x6 0x12}
  - {series: 'proxy_operator_pool_credentials_refused_proxies{namespace="c", pool="eu", instance="1"}', values: 0x20}
  promql_expr_test:
  - {expr: *firing, eval_time: 8m, exp_samples: []}
  - expr: *firing
    eval_time: 15m
    exp_samples:
    - {labels: '{alertname="ProxyCredentialsRefused", namespace="a"}', value: 1}
  alert_rule_test:
  - alertname: ProxyCredentialsRefused
    eval_time: 15m
    exp_alerts:
    - exp_labels: {namespace: a, severity: warning}
      exp_annotations:
        summary: 3 proxies in namespace a refuse their password.
        runbook_url: docs/operate/runbook.md#proxycredentialsrefused

- name: proxies are open or have outdated logins; one that is mended at once does not count
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'proxy_operator_pool_proxies_with_condition{namespace="a", pool="eu", condition="Open"}', values: 0 2x19}
  - {series: 'proxy_operator_pool_proxies_with_condition{namespace="a", pool="us", condition="Open"}', values: 0 1 1 0x17}
  - {series: 'proxy_operator_pool_proxies_with_condition{namespace="a", pool="us", condition="LoginsOutdated"}', values: 0 1x19}
  promql_expr_test:
  - {expr: *firing, eval_time: 4m, exp_samples: []}
  - expr: *firing
    eval_time: 10m
    exp_samples:
    - {labels: '{alertname="ProxyOpen", namespace="a", pool="eu"}', value: 1}
    - {labels: '{alertname="ProxyLoginsOutdated", namespace="a", pool="us"}', value: 1}

- name: a list is refused for changing reasons; skipped lines and one failed download do not count
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="long", condition="ListValid", reason="DownloadFailed"}', values: 0x29 stale}
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="long", condition="ListValid", reason="ListTooLong"}', values: _x30 0x50}
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="lines", condition="ListValid", reason="InvalidLines"}', values: 0x80}
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="once", condition="ListValid", reason="DownloadFailed"}', values: 0x9 stale}
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="once", condition="ListValid", reason="ListRead"}', values: _x10 1x70}
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="once", condition="Stalled", reason="AllMembersReady"}', values: 0x80}
  promql_expr_test:
  - {expr: *firing, eval_time: 55m, exp_samples: []}
  - expr: *firing
    eval_time: 65m
    exp_samples:
    - {labels: '{alertname="ProxyListNotFollowed", namespace="a", pool="long"}', value: 1}

- name: an update halts, a password is overdue, and a pool stays short; an empty pool, a list and a short gap do not count
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="halted", condition="Progressing", reason="RolloutHalted"}', values: 0x80}
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="rolling", condition="Progressing", reason="RollingOut"}', values: 1x80}
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="old", condition="PasswordsRotated", reason="PasswordOverdue"}', values: 0x80}
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="short", condition="Ready", reason="MembersNotReady"}', values: 0x80}
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="empty", condition="Ready", reason="ScaledToZero"}', values: 0x80}
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="list", condition="Ready", reason="MembersNotReady"}', values: 0x80}
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="list", condition="ListValid", reason="ListRead"}', values: 1x80}
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="gap", condition="Ready", reason="MembersNotReady"}', values: 0x29 stale}
  - {series: 'proxy_operator_pool_condition{namespace="a", pool="gap", condition="Ready", reason="AllMembersReady"}', values: _x30 1x50}
  promql_expr_test:
  - {expr: *firing, eval_time: 10m, exp_samples: []}
  - expr: *firing
    eval_time: 65m
    exp_samples:
    - {labels: '{alertname="ProxyUpdateHalted", namespace="a", pool="halted"}', value: 1}
    - {labels: '{alertname="ProxyPoolBelowSize", namespace="a", pool="short"}', value: 1}
    - {labels: '{alertname="ProxyPasswordOverdue", namespace="a", pool="old"}', value: 1}

- name: six instances fail; that is few for a large pool, and an update or a smaller pool is no failure
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'proxy_operator_replacements_total{namespace="a", pool="small", cause="Preempted"}', values: 0+1x6 6x70}
  - {series: 'proxy_operator_proxies{namespace="a", pool="small", phase="Ready"}', values: 10x80}
  - {series: 'proxy_operator_replacements_total{namespace="a", pool="large", cause="Preempted"}', values: 0+1x6 6x70}
  - {series: 'proxy_operator_proxies{namespace="a", pool="large", phase="Ready"}', values: 100x80}
  - {series: 'proxy_operator_replacements_total{namespace="a", pool="tiny", cause="UnhealthyTimedOut"}', values: 0 1 2x75}
  - {series: 'proxy_operator_proxies{namespace="a", pool="tiny", phase="Ready"}', values: 1x80}
  - {series: 'proxy_operator_replacements_total{namespace="a", pool="updated", cause="SpecChanged"}', values: 0+1x6 6x70}
  - {series: 'proxy_operator_replacements_total{namespace="a", pool="updated", cause="Requested"}', values: 0+1x6 6x70}
  - {series: 'proxy_operator_replacements_total{namespace="a", pool="updated", cause="MaxAge"}', values: 0+1x6 6x70}
  - {series: 'proxy_operator_replacements_total{namespace="a", pool="updated", cause="ScaledDown"}', values: 0+1x6 6x70}
  - {series: 'proxy_operator_proxies{namespace="a", pool="updated", phase="Ready"}', values: 10x80}
  promql_expr_test:
  - {expr: *firing, eval_time: 10m, exp_samples: []}
  - expr: *firing
    eval_time: 30m
    exp_samples:
    - {labels: '{alertname="ProxyReplacementChurn", namespace="a", pool="small"}', value: 1}
  - {expr: *firing, eval_time: 75m, exp_samples: []}

- name: orphans stay; those that are deleted are fine
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'proxy_operator_gc_orphans{provider="stuck"}', values: 5x70}
  - {series: 'proxy_operator_gc_orphans{provider="cleaned"}', values: 1x10 0x60}
  promql_expr_test:
  - {expr: *firing, eval_time: 50m, exp_samples: []}
  - expr: *firing
    eval_time: 65m
    exp_samples:
    - {labels: '{alertname="ProxyInstancesOrphaned", provider="stuck"}', value: 1}

- name: a proxy is no longer probed
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'proxy_operator_pool_unprobed_proxies{namespace="a", pool="eu", instance="1"}', values: 0x10 2x9}
  - {series: 'proxy_operator_pool_unprobed_proxies{namespace="a", pool="eu", instance="2"}', values: 0x10 2x9}
  - {series: 'proxy_operator_pool_unprobed_proxies{namespace="a", pool="", instance="1"}', values: 0x10 1x9}
  - {series: 'proxy_operator_pool_unprobed_proxies{namespace="b", pool="eu", instance="1"}', values: 0x15 1x2 0x1}
  promql_expr_test:
  - {expr: *firing, eval_time: 10m, exp_samples: []}
  - expr: *firing
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="ProxyProbesStalled", namespace="a"}', value: 1}
  alert_rule_test:
  - alertname: ProxyProbesStalled
    eval_time: 20m
    exp_alerts:
    - exp_labels: {namespace: a, severity: warning}
      exp_annotations:
        summary: 3 proxies in namespace a have not been probed for ten minutes.
        runbook_url: docs/operate/runbook.md#proxyprobesstalled

- name: a metric fails for one minute in every seven; failures that have ended raise no alert
  interval: 1m
  input_series:
  - series: 'proxy_operator_autoscaler_condition{namespace="a", name="flaky", condition="MetricsAvailable", reason="MetricsPartiallyUnavailable"}'
    values: 0 stale _x5 0 stale _x5 0 stale _x5 0 stale _x5 0 stale _x5 0 stale _x5
  - {series: 'proxy_operator_autoscaler_condition{namespace="a", name="twice", condition="MetricsAvailable", reason="MetricsPartiallyUnavailable"}', values: _x20 0x5 stale _x5 0 stale}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="AutoScalerMetricsFailed", alertstate="firing"}', eval_time: 25m, exp_samples: []}
  - expr: count by (name) (ALERTS{alertname="AutoScalerMetricsFailed", alertstate="firing"})
    eval_time: 35m
    exp_samples:
    - {labels: '{name="flaky"}', value: 1}
  - {expr: 'ALERTS{alertname="AutoScalerMetricsFailed", alertstate="firing"}', eval_time: 55m, exp_samples: []}

- name: AutoScalers cannot work; a changing reason does not delay the alert
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'proxy_operator_autoscaler_condition{namespace="a", name="blind", condition="MetricsAvailable", reason="MetricsPartiallyUnavailable"}', values: 0x5 stale}
  - {series: 'proxy_operator_autoscaler_condition{namespace="a", name="blind", condition="MetricsAvailable", reason="AllMetricsFailed"}', values: _x6 0x10}
  - {series: 'proxy_operator_autoscaler_condition{namespace="a", name="role", condition="AbleToScale", reason="Forbidden"}', values: 0x15}
  - {series: 'proxy_operator_autoscaler_condition{namespace="a", name="kind", condition="TargetAvailable", reason="KindNotAllowed"}', values: 0x15}
  - {series: 'proxy_operator_autoscaler_condition{namespace="a", name="webhook", condition="AbleToScale", reason="ScaleRefused"}', values: 0x15}
  - {series: 'proxy_operator_autoscaler_condition{namespace="a", name="gitops", condition="AbleToScale", reason="ReplicasContested"}', values: 0x15}
  - {series: 'proxy_operator_autoscaler_condition{namespace="a", name="hpa", condition="AbleToScale", reason="ConflictingAutoscaler"}', values: 0x15}
  - {series: 'proxy_operator_autoscaler_condition{namespace="a", name="twin", condition="AbleToScale", reason="BindingConflict"}', values: 0x15}
  - {series: 'proxy_operator_autoscaler_condition{namespace="a", name="fine", condition="MetricsAvailable", reason="SamplesValid"}', values: 1x15}
  - {series: 'proxy_operator_autoscaler_condition{namespace="a", name="fine", condition="AbleToScale", reason="ReadyToScale"}', values: 1x15}
  - {series: 'proxy_operator_autoscaler_condition{namespace="a", name="fine", condition="Paused", reason="NotRequested"}', values: 0x15}
  promql_expr_test:
  - {expr: *firing, eval_time: 4m, exp_samples: []}
  - expr: *firing
    eval_time: 12m
    exp_samples:
    - {labels: '{alertname="AutoScalerMetricsFailed", namespace="a", name="blind"}', value: 1}
    - {labels: '{alertname="AutoScalerForbidden", namespace="a", name="role"}', value: 1}
    - {labels: '{alertname="AutoScalerForbidden", namespace="a", name="kind"}', value: 1}
    - {labels: '{alertname="AutoScalerForbidden", namespace="a", name="webhook"}', value: 1}
    - {labels: '{alertname="AutoScalerContested", namespace="a", name="gitops"}', value: 1}
    - {labels: '{alertname="AutoScalerContested", namespace="a", name="hpa"}', value: 1}
    - {labels: '{alertname="AutoScalerContested", namespace="a", name="twin"}', value: 1}

- name: one of two teams reaches 80 % of its budget, and then a new day begins
  interval: 1m
  input_series:
  - *operator
  - *lease-api
  - {series: 'lease_apiserver_budget_spent_ratio{namespace="a", pool_namespace="fleet", pool="eu"}', values: 0.79x5 0.8x5 stale}
  - {series: 'lease_apiserver_budget_spent_ratio{namespace="b", pool_namespace="fleet", pool="eu"}', values: 0.5x11 stale}
  promql_expr_test:
  - {expr: *firing, eval_time: 5m, exp_samples: []}
  - expr: *firing
    eval_time: 8m
    exp_samples:
    - {labels: '{alertname="ProxyBudgetNearlySpent", namespace="a", pool_namespace="fleet", pool="eu"}', value: 1}
  - {expr: *firing, eval_time: 13m, exp_samples: []}
