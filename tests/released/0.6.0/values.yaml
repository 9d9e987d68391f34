# The values of an installation, and texts that the rendered objects must contain because of them.
# This release has added no value. These are from monitoring.md, where the runbook has become a page of its own.
values:
  prometheusRule:
    enabled: true
    labels: {release: kube-prometheus-stack}
    runbookURL: https://git.example.com/proxy-operator/blob/main/docs/operate/runbook.md
    disabled: []
deployments: {}
prometheusRules:
  proxy-operator:
  - https://git.example.com/proxy-operator/blob/main/docs/operate/runbook.md#leaseapierrors
  - '"release":"kube-prometheus-stack"'
  - apiserver_batch_items_total
