{{- /* The container that pods with the label get. docs/crawlers/sidecar.md has the same as a snippet. */}}
{{- define "proxy-operator.sidecar" -}}
{{- $values := .Values.sidecar | default dict }}
{{- $resources := dict "requests" (dict "cpu" "10m" "memory" "32Mi") "limits" (dict "memory" "256Mi") -}}
name: px-forwarder
{{ include "proxy-operator.image" . }}
restartPolicy: Always
command: [kubectl-px, connect]
args: {{ concat (list "--listen-without-auth=127.0.0.1:3129") ($values.extraArgs | default list) | toJson }}
# The kubelet cannot reach a port on loopback, hence a command.
startupProbe:
  exec: {command: [kubectl-px, connect, --check]}
  periodSeconds: 1
  timeoutSeconds: 20
  failureThreshold: 300
resources:
  {{- range $key, $default := $resources }}
  {{- with include "proxy-operator.merge" (list $default (get ($values.resources | default dict) $key)) }}
  {{ $key }}:
    {{- . | nindent 4 }}
  {{- end }}
  {{- end }}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
  readOnlyRootFilesystem: true
  runAsNonRoot: true
  {{- if not (include "proxy-operator.openshift" .) }}
  runAsUser: 65532
  {{- end }}
  seccompProfile: {type: RuntimeDefault}
terminationMessagePolicy: FallbackToLogsOnError
volumeMounts:
- {name: px-forwarder-token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
{{- end }}

{{- /* A token of its own, so that the sidecar also works with automountServiceAccountToken: false. */}}
{{- define "proxy-operator.sidecarToken" -}}
name: px-forwarder-token
projected:
  sources:
  - serviceAccountToken: {path: token, expirationSeconds: 3607}
  - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
  - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
{{- end }}

{{- /* Writes a value in CEL. Kubernetes allows mixed types in a map only with dyn(). */}}
{{- define "proxy-operator.cel" -}}
{{- if kindIs "map" . -}}
{
{{- range $key, $value := . }}
  {{- printf "%s: dyn(%s)," (toJson $key) (include "proxy-operator.cel" $value) | nindent 2 }}
{{- end }}
}
{{- else if and (kindIs "slice" .) . (kindIs "map" (first .)) -}}
[{{ range $i, $value := . }}{{ if $i }}, {{ end }}{{ include "proxy-operator.cel" $value }}{{ end }}]
{{- else -}}
{{ toJson . }}
{{- end }}
{{- end }}
