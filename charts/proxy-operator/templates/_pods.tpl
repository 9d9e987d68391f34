{{- /*
Parts of pods. Each template takes a dict: `root` is the chart's context, `name` the name of the Deployment, and `own` the
values of this server, which override those at the top level.

No pod has an emptyDir, because a plain `kubectl drain` refuses to evict such a pod. Temporary files go to /dev/shm, which is in
memory, is shared only by the containers of one pod, and is writable although the root filesystem is not.
*/}}

{{- /* Also takes `annotations`. */}}
{{- define "proxy-operator.podMetadata" -}}
{{- $all := .root.Values }}
{{- $labels := include "proxy-operator.labels" .name -}}
labels:
  {{- $labels | nindent 2 }}
{{- with include "proxy-operator.merge" (list $all.podLabels .own.podLabels) }}
{{- range keys (fromYaml .) }}
{{- if hasKey (fromYaml $labels) . }}
{{- fail (printf "podLabels: the chart sets %s itself; choose another label" .) }}
{{- end }}
{{- end }}
  {{- . | nindent 2 }}
{{- end }}
{{- with include "proxy-operator.merge" (list $all.podAnnotations .own.podAnnotations .annotations) }}
annotations:
  {{- . | nindent 2 }}
{{- end }}
{{- end }}

{{- /*
A pod leaves a dead node after 30 seconds instead of five minutes. Like Kubernetes with its default, this adds no toleration for a
taint that one of the user's covers.
*/}}
{{- define "proxy-operator.podSettings" -}}
{{- $all := .root.Values }}
{{- $global := $all.global | default dict }}
{{- with $all.imagePullSecrets | default $global.imagePullSecrets }}
imagePullSecrets:
{{- range kindIs "slice" . | ternary . (list .) }}
- name: {{ if kindIs "map" . }}{{ quote .name }}{{ else }}{{ quote . }}{{ end }}
{{- end }}
{{- end }}
{{- with coalesce .own.priorityClassName $all.priorityClassName $global.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- range $key := list "nodeSelector" "affinity" }}
{{- with include "proxy-operator.merge" (list (get $all $key) (get $.own $key)) }}
{{ $key }}:
  {{- . | nindent 2 }}
{{- end }}
{{- end }}
{{- $tolerations := .own.tolerations | default $all.tolerations | default list }}
{{- range $taint := list "node.kubernetes.io/not-ready" "node.kubernetes.io/unreachable" }}
{{- $isCovered := false }}
{{- range $tolerations }}
{{- $isCovered = or $isCovered (and (eq (.key | default $taint) $taint) (eq (.effect | default "NoExecute") "NoExecute")) }}
{{- end }}
{{- if not $isCovered }}
{{- $tolerations = append $tolerations (dict "key" $taint "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" 30) }}
{{- end }}
{{- end }}
tolerations:
{{- toYaml $tolerations | nindent 0 }}
{{- $restricted := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- $ids := dict "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532 }}
{{- if include "proxy-operator.openshift" .root }}
{{- $ids = dict }}
{{- end }}
securityContext:
  {{- include "proxy-operator.merge" (list $restricted $ids $all.podSecurityContext .own.podSecurityContext) | nindent 2 }}
{{- end }}

{{- /* After a crash, the kubelet copies the end of the log into the pod's status, where `kubectl px doctor` reads it. */}}
{{- define "proxy-operator.containerSettings" -}}
{{- $restricted := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) -}}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  {{- include "proxy-operator.merge" (list $restricted .root.Values.containerSecurityContext .own.containerSecurityContext) | nindent 2 }}
{{- end }}

{{- /*
By default, the replicas are spread over nodes, and share one only if they must. A rollout counts only its new pods, because the old
ones are about to leave.
*/}}
{{- define "proxy-operator.spread" -}}
topologySpreadConstraints:
{{- with .own.topologySpreadConstraints }}
{{- toYaml . | nindent 0 }}
{{- else }}
- maxSkew: 1
  topologyKey: kubernetes.io/hostname
  whenUnsatisfiable: ScheduleAnyway
  labelSelector:
    matchLabels:
      app.kubernetes.io/name: {{ .name }}
  matchLabelKeys: [pod-template-hash]
{{- end }}
{{- end }}

{{- /* A drain evicts one ready replica at a time. It need not wait for those that are not ready, because they serve nobody. */}}
{{- define "proxy-operator.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .name }}
  namespace: {{ .root.Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" .name | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ .name }}
{{- end }}

{{- /* The timeouts are long, because a restart does not help a server whose node is short of CPU. */}}
{{- define "proxy-operator.defaultProbes" -}}
startupProbe: {httpGet: {path: /healthz, port: health}, periodSeconds: 2, timeoutSeconds: 20, failureThreshold: 150}
livenessProbe: {httpGet: {path: /healthz, port: health}, periodSeconds: 30, timeoutSeconds: 20, failureThreshold: 6}
{{- if eq .name "lease-apiserver" }}
{{- /* After a restart, the lease API stays unavailable until this probe has passed. */}}
readinessProbe: {httpGet: {path: /readyz, port: health}, periodSeconds: 1, timeoutSeconds: 20, failureThreshold: 15}
{{- else }}
readinessProbe: {httpGet: {path: /readyz, port: health}, periodSeconds: 5, timeoutSeconds: 20, failureThreshold: 3}
{{- end }}
{{- end }}

{{- define "proxy-operator.probes" -}}
{{- range $key, $default := include "proxy-operator.defaultProbes" . | fromYaml }}
{{- $probe := include "proxy-operator.merge" (list $default (get $.root.Values $key) (get $.own $key)) | fromYaml }}
{{- if dig "enabled" true $probe }}
{{ $key }}:
  {{- omit $probe "enabled" | toYaml | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
