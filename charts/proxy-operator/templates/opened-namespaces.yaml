{{- if and (include "proxy-operator.enabled" .) .Values.proxies.enabled }}
{{- $labels := include "proxy-operator.labels" "opened-namespaces" }}
# Refuses new proxies and pools with machines, unless an administrator has opened their namespace by binding the ClusterRole
# proxy-operator-machines to the operator there. Those that exist can be changed, scaled and deleted.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: proxy-operator-machines
  labels:
    {{- $labels | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [crawl.example.com], apiVersions: [v1alpha1], operations: [CREATE, UPDATE], resources: [proxies, proxypools]}
  variables:
  # The namespace of the servers. A kustomization that moves them replaces it, see docs/fleet/gitops.md.
  - name: home
    expression: '"{{ .Release.Namespace }}"'
  - name: isPool
    expression: request.resource.resource == "proxypools"
  - name: isManaged
    expression: '(variables.isPool ? dyn(object.spec).template.spec : dyn(object.spec)).?mode.orValue("") != "External"'
  - name: wasManaged
    expression: >-
      oldObject != null &&
      (variables.isPool ? dyn(oldObject.spec).template.spec : dyn(oldObject.spec)).?mode.orValue("") != "External"
  validations:
  # The cluster's administrators have the verb `use`, and so has the operator, which creates the members of pools.
  - expression: >-
      !variables.isManaged || variables.wasManaged ||
      authorizer.group("crawl.example.com").resource("providers").namespace(request.namespace).check("use").allowed() ||
      authorizer.serviceAccount(variables.home, "proxy-operator")
      .group("crawl.example.com").resource("providers").namespace(request.namespace).check("offer").allowed()
    reason: Forbidden
    messageExpression: >-
      (variables.isPool ? "spec.template.spec.mode" : "spec.mode") + ": Managed, which is the default, starts machines, but namespace " +
      request.namespace + " is not opened for that. Ask an administrator of the cluster to add it to the Helm value secretNamespaces," +
      " or to run: kubectl create rolebinding proxy-operator-machines -n " + request.namespace + " --clusterrole=proxy-operator-machines" +
      " --serviceaccount=" + variables.home + ":proxy-operator --serviceaccount=" + variables.home + ":lease-apiserver"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: proxy-operator-machines
  labels:
    {{- $labels | nindent 4 }}
spec:
  policyName: proxy-operator-machines
  validationActions: [Deny]
{{- range .Values.secretNamespaces }}
{{- /*
The first name differs from the manual's, so that a namespace that was opened by hand can be added to the value. With a binding of
its own, lease-apiserver can only read Secrets. `kubectl px pool create` looks for the last two.
*/}}
{{- $namespace := . }}
{{- range list
  (dict "name" "proxy-operator-opened" "role" "proxy-operator-machines" "account" "proxy-operator")
  (dict "name" "proxy-operator-secrets" "role" "proxy-operator-secrets" "account" "proxy-operator")
  (dict "name" "lease-apiserver-secrets" "role" "lease-apiserver-secrets" "account" "lease-apiserver")
}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .name }}
  namespace: {{ quote $namespace }}
  labels: {app.kubernetes.io/part-of: proxy-operator}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ .role }}
subjects:
- {kind: ServiceAccount, name: {{ .account }}, namespace: {{ $.Release.Namespace }}}
{{- end }}
{{- end }}
{{- end }}
