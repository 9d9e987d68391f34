{{- range $name, $spec := .Values.sites }}
---
apiVersion: leases.crawl.example.com/v1alpha1
kind: ProxySite
metadata:
  name: {{ $name }}
spec: {{ toJson $spec }}
{{- end }}
