{{- if include "proxy-operator.enabled" . }}
{{- /* The roles in rbac/, with the namespace of this installation. `make manifests` copies them from config/rbac. */}}
{{- range list "crds" "rbac" }}
{{- if not ($.Files.Glob (printf "%s/*.yaml" .)) }}
{{- fail (printf "this copy of the chart has no files in %s/: get the whole chart again" .) }}
{{- end }}
{{- end }}
{{- $namespace := printf "namespace: %s" .Release.Namespace }}
{{- $disabled := list }}
{{- if not .Values.proxies.enabled }}
{{- $disabled = list "rbac/lease-apiserver.yaml" "rbac/proxies.yaml" "rbac/users.yaml" }}
{{- end }}
{{- if not .Values.autoscaler.enabled }}
{{- $disabled = append $disabled "rbac/autoscaler.yaml" }}
{{- end }}
{{- range $path, $_ := .Files.Glob "rbac/*.yaml" }}
{{- if not (has $path $disabled) }}
{{- $text := $.Files.Get $path }}
{{- if not $.Values.autoscaler.enabled }}
{{- /* The owner and the on-call may read AutoScalers only where those exist. */}}
{{- $text = regexReplaceAll "\n- apiGroups: \\[autoscale.example.com\\](\n  .*)+" $text "" }}
{{- end }}
{{- range $document := splitList "\n---\n" $text }}
{{- $object := fromYaml $document }}
{{- $isBinding := eq (get $object "kind") "ClusterRoleBinding" }}
{{- $isNamespaced := and $isBinding (has $object.metadata.name (list "proxy-operator" "proxy-operator-autoscaler" "lease-apiserver")) }}
{{- if and $isNamespaced $.Values.namespaces }}
{{- range $.Values.namespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $object.metadata.name }}
  namespace: {{ . }}
  labels: {app.kubernetes.io/part-of: proxy-operator}
roleRef:
  {{- toYaml $object.roleRef | nindent 2 }}
subjects:
- {kind: ServiceAccount, name: {{ (first $object.subjects).name }}, namespace: {{ $.Release.Namespace }}}
{{- end }}
{{- else if eq (get $object "kind") "ServiceAccount" }}
{{- $server := eq $object.metadata.name "lease-apiserver" | ternary $.Values.leaseApiserver $.Values.operator }}
{{- $all := $.Values.serviceAccount | default dict }}
{{- $own := $server.serviceAccount | default dict }}
{{- if dig "create" (dig "create" true $all) $own }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $object.metadata.name }}
  {{ $namespace }}
  {{- range $key := list "labels" "annotations" }}
  {{- with include "proxy-operator.merge" (list (get $all $key) (get $own $key)) }}
  {{ $key }}:
    {{- . | nindent 4 }}
  {{- end }}
  {{- end }}
{{- end }}
{{- else if $object }}
---
{{ $document | trim | replace "namespace: proxy-operator" $namespace }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if .Values.proxies.enabled }}
{{- $admission := .Values.leaseApiserver.admission | default dict }}
{{- if and (or $admission.enforce $admission.grantParams) $admission.params }}
---
# The parameters of admission policies.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: lease-apiserver-admission-params
  labels: {app.kubernetes.io/part-of: proxy-operator}
rules:
{{- range $admission.params }}
- {apiGroups: {{ toJson .apiGroups }}, resources: {{ toJson .resources }}, verbs: [get, list]}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: lease-apiserver-admission-params
  labels: {app.kubernetes.io/part-of: proxy-operator}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: lease-apiserver-admission-params
subjects:
- {kind: ServiceAccount, name: lease-apiserver, namespace: {{ .Release.Namespace }}}
{{- end }}
{{- end }}
{{- end }}
