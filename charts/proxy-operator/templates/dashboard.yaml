{{- $values := .Values.grafanaDashboard | default dict }}
{{- if and (include "proxy-operator.enabled" .) $values.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: proxy-operator-dashboard
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "proxy-operator" | nindent 4 }}
    {{- $values.labels | default (dict "grafana_dashboard" "1") | toYaml | nindent 4 }}
data:
  proxy-operator.json: |
    {{- required "the chart lacks monitoring/dashboard.json" (.Files.Get "monitoring/dashboard.json") | trim | nindent 4 }}
{{- end }}
