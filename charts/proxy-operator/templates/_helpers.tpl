{{- /*
A parent chart shares the names of templates with its subcharts, hence the prefix.

`helm upgrade --reuse-values` renders with the values.yaml of the installed version. So a value that was added later may be
absent for good, and its default belongs in a template.

No value is called just `securityContext`, which means the pod in some charts and the container in others. The names of objects
do not depend on the Helm release, because a cluster can have only one APIService for leases anyway.
*/}}

{{- /* Empty if the chart is switched off. */}}
{{- define "proxy-operator.enabled" -}}
{{- if ne (toString .Values.enabled) "false" }}true{{ end }}
{{- end }}

{{- /* Empty on other platforms. */}}
{{- define "proxy-operator.openshift" -}}
{{- if kindIs "bool" .Values.openshift }}
{{- if .Values.openshift }}true{{ end }}
{{- else if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}true{{ end }}
{{- end }}

{{- define "proxy-operator.labels" -}}
app.kubernetes.io/name: {{ . }}
app.kubernetes.io/part-of: proxy-operator
{{- end }}

{{- define "proxy-operator.securePort" -}}
{{- .Values.leaseApiserver.securePort | default 6443 }}
{{- end }}

{{- define "proxy-operator.image" -}}
{{- if regexMatch ":[^/@]*$" .Values.image.repository }}
{{- fail "image.repository: it has a tag; move that to image.tag" }}
{{- end -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{- /* Merges a list of maps key by key. The last one wins, also with false or 0, and null removes a key. */}}
{{- define "proxy-operator.merge" -}}
{{- $merged := dict }}
{{- range $map := compact . }}
{{- range $key, $value := $map }}
{{- if kindIs "invalid" $value }}
{{- $_ := unset $merged $key }}
{{- else }}
{{- $_ := set $merged $key $value }}
{{- end }}
{{- end }}
{{- end }}
{{- with $merged }}{{ toYaml . }}{{ end }}
{{- end }}

{{- /* How Prometheus authenticates. OpenShift rejects a ServiceMonitor that reads a file. */}}
{{- define "proxy-operator.scrapeToken" -}}
{{- if .Values.serviceMonitor.authorization -}}
authorization:
  {{- toYaml .Values.serviceMonitor.authorization | nindent 2 }}
{{- else if include "proxy-operator.openshift" . -}}
authorization:
  credentials: {name: crawl-metrics-reader, key: token}
{{- else -}}
bearerTokenFile: /var/run/secrets/kubernetes.io/serviceaccount/token
{{- end }}
{{- end }}

{{- /* Fails if providers of different clouds read one file, because one cloud would get the credentials of the other. */}}
{{- define "proxy-operator.checkCredentialsFiles" -}}
{{- $readers := dict }}
{{- range $index, $provider := . }}
{{- $settings := get $provider (toString $provider.type) }}
{{- range $key := list "tokenFile" "credentialsFile" }}
{{- if and (kindIs "map" $settings) (get $settings $key) }}
{{- $file := get $settings $key | toString | clean }}
{{- $field := printf "providers[%d].%v.%s" $index $provider.type $key }}
{{- $other := get $readers $file }}
{{- if and $other (ne $other.type $provider.type) }}
{{- $problem := printf "both name %s, so one cloud would get the credentials of the other" $file }}
{{- $remedy := "give each cloud its own key in the Secret providerCredentialsSecret, and name that key's file, as docs/fleet/two-clouds.md shows" }}
{{- fail (printf "%s, %s: %s; %s" $other.field $field $problem $remedy) }}
{{- end }}
{{- $_ := set $readers $file (dict "type" $provider.type "field" $field) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
