apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata:
  name: fleet
spec:
  replicas: {{ .Values.pool.replicas }}
  strategy: {minReadySeconds: {{ .Values.pool.minReadySeconds }}}
  template:
    metadata:
      labels: {chart: fleet}
    spec:
      provider: {{ .Values.pool.provider }}
      placement: {machineType: {{ .Values.pool.machineType }}}
      auth: {generate: true}
---
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata:
  name: fleet-single
  labels: {chart: fleet}
spec:
  provider: local
  auth: {generate: true}
---
apiVersion: autoscale.example.com/v1alpha1
kind: AutoScaler
metadata:
  name: fleet
spec:
  targetRef: {apiVersion: crawl.example.com/v1alpha1, kind: ProxyPool, name: fleet}
  minReplicas: 1
  maxReplicas: 5
  dryRun: true
  metrics:
  - {name: leases, type: LeaseDemand, poolRef: {name: fleet}, targetPerReplica: 1}
  floors:
  - {schedule: 0 8 * * *, timeZone: {{ .Values.scaler.timeZone }}, durationSeconds: 3600, minReplicas: 2}
