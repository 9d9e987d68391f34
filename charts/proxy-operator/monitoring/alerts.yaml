# Alerting rules for Prometheus. Name this file in `rule_files`, or set the chart's value prometheusRule.enabled.
# Scrape every pod of both servers with `honor_labels: true`. docs/operate/runbook.md has the remedies.
groups:
- name: proxy-operator
  rules:
  - alert: ProxyOperatorDown
    expr: absent(proxy_operator_leader == 1)
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: No replica of proxy-operator is the leader, or Prometheus cannot scrape it.
      runbook_url: docs/operate/runbook.md#proxyoperatordown
  - alert: ProxyOperatorReconcileErrors
    # Other operators have a metric of the same name.
    expr: |
      sum by (controller) (
        rate(controller_runtime_reconcile_total{result="error"}[10m]) and on (job, instance) proxy_operator_leader
      ) > 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: Reconciles of the {{ $labels.controller }} controller have been failing for an hour.
      runbook_url: docs/operate/runbook.md#proxyoperatorreconcileerrors

- name: proxy-operator-proxies
  rules:
  - alert: LeaseAPIDown
    expr: absent(lease_apiserver_leader == 1)
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: No replica of lease-apiserver grants leases, or Prometheus cannot scrape it.
      runbook_url: docs/operate/runbook.md#leaseapidown
  - alert: LeaseAPIErrors
    # kube-apiserver has a metric apiserver_request_total too. A batch succeeds even if its items fail. Requests, renewals and
    # reports each have their own ratio, so that many good reports cannot hide the failures of the others.
    expr: |
      sum(rate(apiserver_request_total{resource="proxyleases", code=~"5.."}[5m]) and on (job, instance) lease_apiserver_leader)
        / sum(rate(apiserver_request_total{resource="proxyleases"}[5m]) and on (job, instance) lease_apiserver_leader) > 0.05
      or max(
        sum by (subresource) (rate(apiserver_batch_items_total{resource="proxyleases", code=~"5.."}[5m]))
          / sum by (subresource) (rate(apiserver_batch_items_total{resource="proxyleases"}[5m]))
      ) > 0.05
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: More than 5 % of the requests for leases, or of the renewals or reports in batches, fail with a server error.
      runbook_url: docs/operate/runbook.md#leaseapierrors
  - alert: LeaseStoreNearlyFull
    expr: max(lease_apiserver_store_bytes / lease_apiserver_store_capacity_bytes) > 0.8
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The store of lease-apiserver is {{ $value | humanizePercentage }} full.
      runbook_url: docs/operate/runbook.md#leasestorenearlyfull
  - alert: LeaseStoreFull
    expr: max(lease_apiserver_store_full) == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: The store of lease-apiserver is full. No lease can be created or renewed.
      runbook_url: docs/operate/runbook.md#leasestorefull
  - alert: LeaseAPICertificateExpiring
    expr: min(lease_apiserver_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: The serving certificate of lease-apiserver expires in {{ $value | humanizeDuration }}.
      runbook_url: docs/operate/runbook.md#leaseapicertificateexpiring
  - alert: ProxyPoolExhausted
    # A spare lease belongs to a crawler that has exits.
    expr: |
      sum by (namespace, pool) (max by (namespace, pool, state) (lease_apiserver_pool_scaling_leases{state=~"waiting|denied"}))
        - max by (namespace, pool) (lease_apiserver_pool_spare_leases) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $value }} leases get no proxy from pool {{ $labels.namespace }}/{{ $labels.pool }}."
      runbook_url: docs/operate/runbook.md#proxypoolexhausted
  - alert: ProxyPoolBanned
    # Reports from another namespace reach only a fifth of a pool. Then the leases of that namespace show the ban.
    expr: |
      max by (namespace, pool) (lease_apiserver_pool_banned_proxies / lease_apiserver_pool_leasable_proxies) > 0.5
        or max by (namespace, pool) (lease_apiserver_pool_scaling_leases{state="denied_in_cooldown"}) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: A site refuses most exits of pool {{ $labels.namespace }}/{{ $labels.pool }}.
      runbook_url: docs/operate/runbook.md#proxypoolbanned
  - alert: ProxyBudgetNearlySpent
    expr: max by (namespace, pool_namespace, pool) (lease_apiserver_budget_spent_ratio) >= 0.8
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: Namespace {{ $labels.namespace }} has spent {{ $value | humanizePercentage }} of today's budget in pool {{ $labels.pool_namespace }}/{{ $labels.pool }}.
      runbook_url: docs/operate/runbook.md#proxybudgetnearlyspent
  - alert: CloudCredentialsRefused
    # After a refusal the operator calls again every five minutes, and searches for orphans every ten.
    expr: sum by (provider) (increase(proxy_operator_provider_requests_total{result=~"unauthenticated|forbidden"}[12m])) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: The cloud refuses the credentials of provider {{ $labels.provider }}. Its instances cannot be replaced.
      runbook_url: docs/operate/runbook.md#cloudcredentialsrefused
  - alert: ProxyCredentialsRefused
    expr: sum by (namespace) (max by (namespace, pool) (proxy_operator_pool_credentials_refused_proxies)) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $value }} proxies in namespace {{ $labels.namespace }} refuse their password."
      runbook_url: docs/operate/runbook.md#proxycredentialsrefused
  - alert: ProxyOpen
    expr: max by (namespace, pool) (proxy_operator_pool_proxies_with_condition{condition="Open"}) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $value }} proxies of {{ $labels.namespace }}/{{ $labels.pool }} can be used without a password."
      runbook_url: docs/operate/runbook.md#proxyopen
  - alert: ProxyLoginsOutdated
    expr: max by (namespace, pool) (proxy_operator_pool_proxies_with_condition{condition="LoginsOutdated"}) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $value }} proxies of {{ $labels.namespace }}/{{ $labels.pool }} may accept the logins of ended leases."
      runbook_url: docs/operate/runbook.md#proxyloginsoutdated
  - alert: ProxyListNotFollowed
    expr: max by (namespace, pool) (proxy_operator_pool_condition{condition="ListValid", reason!="InvalidLines"}) == 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: Pool {{ $labels.namespace }}/{{ $labels.pool }} does not follow its proxy list, so it may have old proxies and passwords.
      runbook_url: docs/operate/runbook.md#proxylistnotfollowed
  - alert: ProxyUpdateHalted
    # A halted update goes on for a moment whenever it tries another placement.
    expr: min by (namespace, pool) (min_over_time(proxy_operator_pool_condition{condition="Progressing"}[2m])) == 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: The rolling update of {{ $labels.namespace }}/{{ $labels.pool }} has halted, because its new machines fail.
      runbook_url: docs/operate/runbook.md#proxyupdatehalted
  - alert: ProxyPoolBelowSize
    # A pool with a list is left out, because it cannot replace a vendor's dead proxies.
    expr: |
      max by (namespace, pool) (proxy_operator_pool_condition{condition="Ready", reason!~"ScaledToZero|Deleting"}) == 0
        unless on (namespace, pool) proxy_operator_pool_condition{condition="ListValid"}
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: Pool {{ $labels.namespace }}/{{ $labels.pool }} has had fewer ready members than replicas for an hour.
      runbook_url: docs/operate/runbook.md#proxypoolbelowsize
  - alert: ProxyPasswordOverdue
    expr: min by (namespace, pool) (min_over_time(proxy_operator_pool_condition{condition="PasswordsRotated"}[2m])) == 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: Pool {{ $labels.namespace }}/{{ $labels.pool }} cannot replace a password that is older than rotateSeconds.
      runbook_url: docs/operate/runbook.md#proxypasswordoverdue
  - alert: ProxyReplacementChurn
    expr: |
      (sum by (namespace, pool) (increase(proxy_operator_replacements_total{cause=~"Preempted|InstanceLost|Stopped|UnhealthyTimedOut|ProvisioningTimedOut|AddressReissued|FailedBoot|NoCapacity|Banned"}[1h])) > 3
        or sum by (namespace, pool) (increase(proxy_operator_replacements_total{cause="Banned"}[1h])) > 2.5)
        > sum by (namespace, pool) (max by (namespace, pool, phase) (proxy_operator_proxies)) / 5
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: '{{ $value | printf "%.0f" }} instances of {{ $labels.namespace }}/{{ $labels.pool }} were replaced within an hour.'
      runbook_url: docs/operate/runbook.md#proxyreplacementchurn
  - alert: ProxyInstancesOrphaned
    expr: max by (provider) (proxy_operator_gc_orphans) > 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $value }} instances of provider {{ $labels.provider }} cost money and belong to no Proxy."
      runbook_url: docs/operate/runbook.md#proxyinstancesorphaned
  - alert: ProxyProbesStalled
    expr: sum by (namespace) (max by (namespace, pool) (proxy_operator_pool_unprobed_proxies)) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $value }} proxies in namespace {{ $labels.namespace }} have not been probed for ten minutes."
      runbook_url: docs/operate/runbook.md#proxyprobesstalled

- name: proxy-operator-autoscalers
  rules:
  # Every failure restarts the window for scaling down, so short ones that keep coming back do as much harm as a long one.
  - alert: AutoScalerMetricsFailed
    expr: |
      max by (namespace, name) (
        proxy_operator_autoscaler_condition{condition="MetricsAvailable", reason=~"MetricsPartiallyUnavailable|AllMetricsFailed"}
      ) == 0
      or (
        max by (namespace, name) (
          max_over_time(proxy_operator_autoscaler_condition{condition="MetricsAvailable", reason=~"MetricsPartiallyUnavailable|AllMetricsFailed"}[10m])
        ) == 0
        and on (namespace, name)
          max_over_time(proxy_operator_autoscaler_condition{condition="MetricsAvailable", reason=~"MetricsPartiallyUnavailable|AllMetricsFailed"}[10m] offset 10m)
        and on (namespace, name)
          max_over_time(proxy_operator_autoscaler_condition{condition="MetricsAvailable", reason=~"MetricsPartiallyUnavailable|AllMetricsFailed"}[10m] offset 20m)
      )
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: Metrics of AutoScaler {{ $labels.namespace }}/{{ $labels.name }} fail, so it removes no replicas and may add too few.
      runbook_url: docs/operate/runbook.md#autoscalermetricsfailed
  - alert: AutoScalerForbidden
    expr: |
      max by (namespace, name) (
        proxy_operator_autoscaler_condition{
          reason=~"Forbidden|KindNotAllowed|KindNotScalable|TargetUnreadable|ScaleRefused|ScaleFailed|BindingFailed"
        }
      ) == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: AutoScaler {{ $labels.namespace }}/{{ $labels.name }} may not scale its workload.
      runbook_url: docs/operate/runbook.md#autoscalerforbidden
  - alert: AutoScalerContested
    expr: |
      max by (namespace, name) (
        proxy_operator_autoscaler_condition{condition="AbleToScale", reason=~"ReplicasContested|ConflictingAutoscaler|BindingConflict"}
      ) == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: AutoScaler {{ $labels.namespace }}/{{ $labels.name }} cannot fully follow its metrics, because something else scales its workload.
      runbook_url: docs/operate/runbook.md#autoscalercontested
