{{- $values := .Values.prometheusRule | default dict }}
{{- if and (include "proxy-operator.enabled" .) $values.enabled }}
{{- $file := required "the chart lacks monitoring/alerts.yaml" (.Files.Get "monitoring/alerts.yaml") | fromYaml }}
{{- $isInstalled := dict "proxy-operator" true "proxy-operator-proxies" .Values.proxies.enabled "proxy-operator-autoscalers" .Values.autoscaler.enabled }}
{{- $disabled := $values.disabled | default list }}
{{- $groups := list }}
{{- $names := list }}
{{- range $group := $file.groups }}
{{- $rules := list }}
{{- range $rule := $group.rules }}
{{- $names = append $names $rule.alert }}
{{- with $values.runbookURL }}
{{- $_ := set $rule.annotations "runbook_url" (replace "docs/operate/runbook.md" . $rule.annotations.runbook_url) }}
{{- end }}
{{- if not (has $rule.alert $disabled) }}{{ $rules = append $rules $rule }}{{ end }}
{{- end }}
{{- if and $rules (get $isInstalled $group.name) }}{{ $groups = append $groups (dict "name" $group.name "rules" $rules) }}{{ end }}
{{- end }}
{{- range $disabled }}
{{- if not (has . $names) }}
{{- fail (printf "prometheusRule.disabled: there is no alert %q; choose from %s" . (join ", " $names)) }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: proxy-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "proxy-operator" | nindent 4 }}
    {{- with $values.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  groups:
    {{- toYaml $groups | nindent 4 }}
{{- end }}
