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
{{- /* The seconds that stand for a missing limit. */}}
{{- $never := "1000000000" }}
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
  # The pool's own fields. A Proxy has none of them.
  - name: oldPool
    expression: dyn(oldObject.spec)
  - name: pool
    expression: dyn(object.spec)
  # The fields of the template that the placements override for every member.
  - name: overridden
    expression: >-
      variables.pool.?placements.orValue([]).size() == 0 ||
      dyn(oldObject).?status.?conditions.orValue([]).exists(c, c.reason == "OutsidePlacements") ? [] : [
      "placement.spot",
      variables.pool.placements.all(p, has(p.zone)) ? "placement.zone" : "",
      variables.pool.placements.all(p, has(p.machineType)) ? "placement.machineType" : "",
      variables.pool.placements.all(p, has(p.provider)) ? "provider" : ""]
  # Members inherit the template's placement only at the template's provider.
  - name: isProviderInherited
    expression: >-
      [variables.before, variables.after].exists(spec,
      spec.?placement.orValue({}).exists(key, !(("placement." + key) in variables.overridden)))
  # The inline cloud-init before and after, as a machine gets it: without CR and trailing blank lines.
  - name: texts
    expression: >-
      [variables.before, variables.after].map(spec,
      string(spec.?cloudInit.?inline.orValue("")).replace("\r\n", "\n").replace("\r", "\n").find("(?s)^.*\\S[^\\n]*"))
  - name: networks
    expression: '[variables.before, variables.after].map(spec, spec.?auth.?allowedCIDRs.orValue([]))'
  - name: hasSameNetworks
    expression: >-
      variables.networks.all(list, list.all(network,
      variables.networks[0].filter(it, it == network).size() == variables.networks[1].filter(it, it == network).size()))
  - name: usesNetworks
    expression: >-
      variables.texts[1] == "" || variables.after.?cloudInit.?secretRef.hasValue() || variables.texts[1].contains("proxy.allowedCIDRs")
  # The fields whose edit changes nothing on a machine.
  - name: harmless
    expression: >-
      variables.overridden.filter(field, field != "provider" || !variables.isProviderInherited) + [
      variables.texts[0] == variables.texts[1] ? "cloudInit.inline" : "",
      variables.hasSameNetworks || !variables.usesNetworks ? "auth.allowedCIDRs" : ""]
  # The fields of the Proxy or of the template whose edit can cost a machine.
  - name: changed
    expression: >-
      [
      {{- range $field, $absent := $builtIn }}
      {{- $value := printf "?%s.orValue(%s)" (replace "." ".?" $field) $absent }}
      variables.before.{{ $value }} == variables.after.{{ $value }} ? "" : {{ quote $field }},
      {{- end }}
      variables.before.?scheme.orValue("http") == variables.after.?scheme.orValue("http") ? "" : "scheme",
      variables.after.?auth.?rotateSeconds.orValue({{ $never }}) < variables.before.?auth.?rotateSeconds.orValue({{ $never }}) ? "auth.rotateSeconds" : ""
      ].filter(field, field != "" && !(field in variables.harmless))
  - name: changedInPool
    expression: >-
      [
      variables.pool.?maxAgeSeconds.orValue({{ $never }}) < variables.oldPool.?maxAgeSeconds.orValue({{ $never }}) ? "spec.maxAgeSeconds" : "",
      variables.pool.?replaceRequests.orValue([]).all(request,
      variables.oldPool.?replaceRequests.orValue([]).exists(old, old.token == request.token)) ? "" : "spec.replaceRequests",
      variables.pool.?replaceBanned.?minCooldownSeconds.orValue({{ $never }}) < variables.oldPool.?replaceBanned.?minCooldownSeconds.orValue({{ $never }}) ||
      variables.pool.?replaceBanned.?trustedNamespaces.orValue([]).exists(name,
      !(name in variables.oldPool.?replaceBanned.?trustedNamespaces.orValue([]))) ? "spec.replaceBanned" : ""
      ].filter(field, field != "")
  # A pool without `replicas` keeps its size.
  - name: oldReplicas
    expression: variables.oldPool.?replicas.orValue(dyn(oldObject).?status.?desiredReplicas.orValue(0))
  validations:
  - expression: '!variables.hasMachines || variables.changed.size() + variables.changedInPool.size() == 0'
    messageExpression: >-
      "changing " + (variables.changed.map(field, (variables.isPool ? "spec.template.spec." : "spec.") + field) + variables.changedInPool).join(", ") +
      (variables.isPool
      ? " can replace the machines of pool " + object.metadata.name + " and change their addresses."
      : " can replace the machine of proxy " + object.metadata.name + " and change its address.") +
      (variables.changedInPool.size() == 0 && variables.changed.all(field, field.matches("^(cloudInit|auth[.](secretRef|generate|perLease|allowedCIDRs))"))
      ? " A machine stays if it would get the same cloud-init and credentials as before, which this check cannot see." : "") +
      (variables.isUpdating && variables.changed.size() > 0 ? " If you are taking the last edit back, the machines that are not replaced yet stay." : "") +
      " This is only a warning, and does not stop the edit."
  - expression: '!variables.hasMachines || variables.pool.?replicas.orValue(variables.oldReplicas) >= variables.oldReplicas'
    messageExpression: >-
      "spec.replicas falls from " + string(variables.oldReplicas) + " to " + string(variables.pool.replicas) +
      ", so pool " + object.metadata.name + " deletes machines and loses their addresses." +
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
