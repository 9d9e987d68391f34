{{- $inject := dig "inject" "auto" (.Values.sidecar | default dict) | toString }}
{{- if and (include "proxy-operator.enabled" .) .Values.proxies.enabled (ne $inject "false") }}
# Refuses pods on which the label crawl.example.com/connect would not work. They would crawl from the address of their node.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: proxy-operator-sidecar
  labels: {app.kubernetes.io/part-of: proxy-operator}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [pods]}
    objectSelector:
      matchExpressions:
      - {key: crawl.example.com/connect, operator: Exists}
  matchConditions:
  - name: label-is-new
    expression: >-
      object.metadata.?labels[?"crawl.example.com/connect"].hasValue() && (oldObject == null ||
      oldObject.metadata.?labels[?"crawl.example.com/connect"] != object.metadata.?labels[?"crawl.example.com/connect"])
  variables:
  - name: pool
    expression: object.metadata.labels["crawl.example.com/connect"]
  - name: containers
    expression: object.spec.?initContainers.orValue([]) + object.spec.containers
  validations:
  - expression: oldObject == null
    message: >-
      metadata.labels[crawl.example.com/connect]: it takes effect only when a pod is created; set it in the pod template
  - expression: >-
      variables.pool.matches("^[a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*$") &&
      !(variables.pool in ["true", "false"])
    message: >-
      metadata.labels[crawl.example.com/connect]: it must be the name of a ProxyPool, such as eu; for a pod without the
      sidecar, remove the label
  - expression: variables.containers.exists(c, c.name == "px-forwarder")
    message: >-
      metadata.labels[crawl.example.com/connect]: the sidecar is not injected in this cluster or namespace; turn injection on
      (Kubernetes 1.36) or add the container px-forwarder yourself, see docs/crawlers/sidecar.md of proxy-operator
  - expression: '!object.spec.?hostNetwork.orValue(false)'
    message: >-
      spec.hostNetwork: every process of the node could lease proxies as this pod; remove hostNetwork or the label
      crawl.example.com/connect
  - expression: >-
      variables.containers.all(c, c.name == "px-forwarder" ||
      c.?ports.orValue([]).all(port, !(port.containerPort in [3128, 3129]) || port.protocol != "TCP"))
    message: >-
      spec.containers[].ports: the sidecar needs the ports 3128 and 3129; use others, or remove the label
      crawl.example.com/connect and add the sidecar with other ports, see docs/crawlers/sidecar.md of proxy-operator
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: proxy-operator-sidecar
  labels: {app.kubernetes.io/part-of: proxy-operator}
spec:
  policyName: proxy-operator-sidecar
  validationActions: [Deny]
{{- end }}
