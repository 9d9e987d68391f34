{{- if include "proxy-operator.enabled" . }}
{{- $pod := dict "root" . "name" "proxy-operator" "own" .Values.operator }}
{{- $providers := .Values.providers }}
{{- include "proxy-operator.checkCredentialsFiles" $providers }}
{{- if .Values.demo.enabled }}
{{- $mock := dict "url" (printf "http://mock-cloud.%s.svc:7070" .Release.Namespace) }}
{{- $providers = append $providers (dict "name" "local" "type" "mock" "mock" $mock) }}
{{- end }}
{{- $files := dict }}
{{- with $providers }}
{{- $_ := set $files "providers.yaml" (dict "providers" .) }}
{{- end }}
{{- with .Values.autoscaler.metricSources }}
{{- $_ := set $files "metric-sources.yaml" (dict "sources" .) }}
{{- end }}
{{- /* The operator reads its files at start, so a change restarts it. */}}
{{- with $files }}
{{- $_ := set $pod "annotations" (dict "checksum/files" (toYaml . | sha256sum)) }}
{{- end }}
{{- if .Values.securityContext }}
{{- fail "securityContext: set podSecurityContext or containerSecurityContext instead" }}
{{- end }}
{{- if .Values.hostNetwork }}
{{- fail "hostNetwork: set leaseApiserver.hostNetwork instead; kube-apiserver connects to no other pod" }}
{{- end }}
{{- if not (or .Values.proxies.enabled .Values.autoscaler.enabled) }}
{{- fail "proxies.enabled, autoscaler.enabled: enable at least one" }}
{{- end }}
{{- if and .Values.demo.enabled (not .Values.proxies.enabled) }}
{{- fail "demo.enabled: the demo needs proxies.enabled" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: proxy-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "proxy-operator" | nindent 4 }}
spec:
  replicas: {{ .Values.operator.replicas }}
  selector:
    matchLabels:
      app.kubernetes.io/name: proxy-operator
  template:
    metadata:
      {{- include "proxy-operator.podMetadata" $pod | nindent 6 }}
    spec:
      serviceAccountName: proxy-operator
      {{- include "proxy-operator.podSettings" $pod | trim | nindent 6 }}
      {{- include "proxy-operator.spread" $pod | nindent 6 }}
      terminationGracePeriodSeconds: 30
      {{- if .Values.demo.enabled }}
      initContainers:
      # The target of health probes. It reports the address that a request comes from.
      - name: echo
        {{- include "proxy-operator.image" . | nindent 8 }}
        restartPolicy: Always
        command: [proxy-operator, echo]
        args:
        - --listen=[::]:8444
        - --self-signed-dir=/dev/shm/echo
        - --self-signed-names=$(POD_IP)
        env:
        - name: POD_IP
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        ports:
        - {name: echo, containerPort: 8444}
        resources:
          requests: {cpu: 10m, memory: 32Mi}
          limits: {memory: 64Mi}
        startupProbe:
          tcpSocket: {port: echo}
          periodSeconds: 1
          timeoutSeconds: 20
          failureThreshold: 300
        {{- include "proxy-operator.containerSettings" $pod | nindent 8 }}
      {{- end }}
      containers:
      - name: proxy-operator
        {{- include "proxy-operator.image" . | nindent 8 }}
        command: [proxy-operator]
        args:
        - --bind-address=[::]:8081
        - --metrics-address=[::]:8443
        {{- if not .Values.proxies.enabled }}
        - --controllers=autoscalers
        {{- else if not .Values.autoscaler.enabled }}
        - --controllers=proxies
        {{- end }}
        {{- if eq (toString .Values.operator.perProxyMetrics) "false" }}
        - --no-per-proxy-metrics
        {{- end }}
        {{- if $providers }}
        - --providers-config=/etc/proxy-operator/providers.yaml
        {{- end }}
        {{- if .Values.autoscaler.metricSources }}
        - --metric-sources=/etc/proxy-operator/metric-sources.yaml
        {{- end }}
        {{- with .Values.namespaces }}
        - --namespaces={{ join "," . }}
        {{- end }}
        {{- if .Values.demo.enabled }}
        - --echo-url=https://$(POD_IP):8444/
        - --echo-key-file=/dev/shm/echo/echo.key
        - --probe-ca-file=/dev/shm/echo/ca.crt
        {{- end }}
        {{- range .Values.operator.extraArgs }}
        - {{ . | quote }}
        {{- end }}
        {{- if or .Values.demo.enabled .Values.operator.extraEnv }}
        env:
        {{- if .Values.demo.enabled }}
        - name: POD_IP
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        {{- end }}
        {{- with .Values.operator.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- end }}
        ports:
        - {name: health, containerPort: 8081}
        - {name: metrics, containerPort: 8443}
        {{- include "proxy-operator.probes" $pod | trim | nindent 8 }}
        resources:
          {{- toYaml .Values.operator.resources | nindent 10 }}
        {{- include "proxy-operator.containerSettings" $pod | nindent 8 }}
        {{- if or $files .Values.providerCredentialsSecret .Values.operator.extraVolumeMounts }}
        volumeMounts:
        {{- if $files }}
        - {name: files, mountPath: /etc/proxy-operator, readOnly: true}
        {{- end }}
        {{- if .Values.providerCredentialsSecret }}
        - {name: credentials, mountPath: /etc/proxy-operator-credentials, readOnly: true}
        {{- end }}
        {{- with .Values.operator.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- end }}
      {{- if or $files .Values.providerCredentialsSecret .Values.operator.extraVolumes }}
      volumes:
      {{- if $files }}
      - name: files
        configMap: {name: proxy-operator}
      {{- end }}
      {{- with .Values.providerCredentialsSecret }}
      - name: credentials
        secret: {secretName: {{ . }}}
      {{- end }}
      {{- with .Values.operator.extraVolumes }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      {{- end }}
{{- if $files }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: proxy-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "proxy-operator" | nindent 4 }}
data:
  {{- range $name, $content := $files }}
  {{ $name }}: |
    {{- toYaml $content | nindent 4 }}
  {{- end }}
{{- end }}
{{- if gt (int .Values.operator.replicas) 1 }}
---
{{ include "proxy-operator.disruptionBudget" $pod }}
{{- end }}
{{- end }}
