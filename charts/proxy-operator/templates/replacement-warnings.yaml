{{- if and (include "proxy-operator.enabled" .) .Values.proxies.enabled (dig "enabled" true (.Values.replacementWarnings | default dict)) }}
{{- $labels := include "proxy-operator.labels" "replacement-warnings" }}
{{- /*
The fields of a Proxy's spec that are built into its machine, each with the CEL value that means the same as leaving it out.
A test compares them with `instance_fields` in crates/crawl-api.
*/}}
{{- $builtIn := dict
  "mode" `""`
  "provider" `""`
  "port" "0"
  "placement.zone" `""`
  "placement.machineType" `""`
  "placement.image" `""`
  "placement.network" `""`
  "placement.subnetwork" `""`
  "placement.spot" "false"
  "cloudInit.inline" `""`
  "cloudInit.secretRef.name" `""`
  "cloudInit.secretRef.key" `""`
  "auth.secretRef.name" `""`
  "auth.generate" "false"
  "auth.perLease" "false"
  "auth.allowedCIDRs" "[]"
}}
# Makes kubectl warn of an edit that can replace or delete machines, also in a dry run. It refuses nothing.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: proxy-operator-replacements
  labels:
    {{- $labels | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    # Without subresources, so neither `kubectl scale` nor an AutoScaler causes a warning.
    resourceRules:
    - {apiGroups: [crawl.example.com], apiVersions: [v1alpha1], operations: [UPDATE], resources: [proxies, proxypools]}
  variables:
  - name: isPool
    expression: request.resource.resource == "proxypools"
  # The spec of the Proxy, or that in the pool's template.
  - name: before
    expression: 'variables.isPool ? dyn(oldObject.spec).template.spec : dyn(oldObject.spec)'
  - name: after
    expression: 'variables.isPool ? dyn(object.spec).template.spec : dyn(object.spec)'
  - name: hasMachines
    expression: variables.before.mode == "Managed" || variables.after.mode == "Managed"
  - name: isUpdating
    expression: >-
      variables.isPool && dyn(oldObject).?status.?updatedReplicas.orValue(0) < dyn(oldObject).?status.?replicas.orValue(0)
  - name: changed
    expression: >-
      [
      {{- range $field, $absent := $builtIn }}
      {{- $value := printf "?%s.orValue(%s)" (replace "." ".?" $field) $absent }}
      variables.before.{{ $value }} == variables.after.{{ $value }} ? "" : {{ quote $field }},
      {{- end }}
      ].filter(field, field != "")
  validations:
  - expression: '!variables.hasMachines || variables.changed.size() == 0'
    messageExpression: >-
      "changing " + variables.changed.map(field, (variables.isPool ? "spec.template.spec." : "spec.") + field).join(", ") +
      (variables.isPool
      ? " can replace the machines of pool " + object.metadata.name + " and change their addresses."
      : " can replace the machine of proxy " + object.metadata.name + " and change its address.") +
      (variables.isUpdating ? " But if you are taking the last edit back, the machines that are not replaced yet stay." : "") +
      " This is only a warning, and does not stop the edit."
  - expression: >-
      !variables.isPool || !variables.hasMachines || dyn(oldObject.spec).replicas < 3 || dyn(object.spec).replicas != 1
    messageExpression: >-
      "spec.replicas falls from " + string(dyn(oldObject.spec).replicas) + " to 1, which is its default when a manifest leaves it out." +
      " Pool " + object.metadata.name + " then deletes all machines but one, and loses their addresses." +
      " This is only a warning, and does not stop the edit."
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: proxy-operator-replacements
  labels:
    {{- $labels | nindent 4 }}
spec:
  policyName: proxy-operator-replacements
  validationActions: [Warn]
{{- end }}
