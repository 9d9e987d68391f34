{{- if and (include "proxy-operator.enabled" .) .Values.demo.enabled }}
{{- $pod := dict "root" . "name" "mock-cloud" "own" dict }}
# The mock cloud. Its proxies listen on the address of the pod, from port 3128 on. If the pod is replaced, all its
# instances are lost.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: mock-cloud
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "mock-cloud" | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      app.kubernetes.io/name: mock-cloud
  template:
    metadata:
      {{- include "proxy-operator.podMetadata" $pod | nindent 6 }}
    spec:
      automountServiceAccountToken: false
      {{- include "proxy-operator.podSettings" $pod | trim | nindent 6 }}
      containers:
      - name: mock-cloud
        {{- include "proxy-operator.image" . | nindent 8 }}
        command: [mock-cloud]
        args:
        - serve
        - --listen=[::]:7070
        - --state=/dev/shm/mock-cloud
        - --shared-address=$(POD_IP)
        env:
        - name: POD_IP
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        ports:
        - {name: api, containerPort: 7070}
        resources:
          requests: {cpu: 10m, memory: 32Mi}
          limits: {memory: 256Mi}
        readinessProbe:
          tcpSocket: {port: api}
          timeoutSeconds: 20
        {{- include "proxy-operator.containerSettings" $pod | nindent 8 }}
---
apiVersion: v1
kind: Service
metadata:
  name: mock-cloud
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "mock-cloud" | nindent 4 }}
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: mock-cloud
  ports:
  - {name: api, port: 7070}
{{- end }}
