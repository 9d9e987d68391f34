{{- if include "proxy-operator.enabled" . }}
apiVersion: v1
kind: Service
metadata:
  name: proxy-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "proxy-operator" | nindent 4 }}
spec:
  selector:
    app.kubernetes.io/name: proxy-operator
  ports:
  - {name: metrics, port: 8443, targetPort: metrics}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: proxy-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "proxy-operator" | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: proxy-operator
  endpoints:
  - port: metrics
    scheme: https
    # Keeps the label `namespace`.
    honorLabels: true
    {{- include "proxy-operator.scrapeToken" . | nindent 4 }}
    # Its certificate is self-signed.
    tlsConfig: {insecureSkipVerify: true}
{{- if .Values.proxies.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: lease-apiserver
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "lease-apiserver" | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: lease-apiserver
  endpoints:
  - port: https
    scheme: https
    honorLabels: true
    {{- include "proxy-operator.scrapeToken" . | nindent 4 }}
    tlsConfig:
      serverName: lease-apiserver.{{ .Release.Namespace }}.svc
      ca:
        secret: {name: lease-apiserver-tls, key: ca.crt}
{{- end }}
{{- if and (include "proxy-operator.openshift" .) (not .Values.serviceMonitor.authorization) }}
---
# The identity with which Prometheus scrapes.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: crawl-metrics-reader
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/part-of: proxy-operator}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata:
  name: crawl-metrics-reader
  namespace: {{ .Release.Namespace }}
  annotations: {kubernetes.io/service-account.name: crawl-metrics-reader}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: proxy-operator-service-monitor
  labels: {app.kubernetes.io/part-of: proxy-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: crawl-metrics-reader}
subjects:
- {kind: ServiceAccount, name: crawl-metrics-reader, namespace: {{ .Release.Namespace }}}
{{- end }}
{{- end }}
{{- end }}
