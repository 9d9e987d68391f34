enabled: true
openshift: auto
image:
  repository: proxy-operator
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
proxies:
  enabled: true
autoscaler:
  enabled: true
  metricSources: []
providers: []
providerCredentialsSecret: ""
namespaces: []
secretNamespaces: []
operator:
  replicas: 2
  perProxyMetrics: true
  extraArgs: []
  extraVolumes: []
  extraVolumeMounts: []
  extraEnv: []
  topologySpreadConstraints: []
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 512Mi}
leaseApiserver:
  replicas: 1
  hostNetwork: false
  securePort: 6443
  healthPort: 8081
  cooldown: ""
  extraArgs: []
  extraVolumes: []
  extraVolumeMounts: []
  extraEnv: []
  topologySpreadConstraints: []
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 768Mi}
  admission:
    enforce: false
    grantParams: false
    params:
    - {apiGroups: [""], resources: [configmaps]}
  volume:
    size: 1Gi
    storageClassName: ""
  etcd:
    servers: []
    secret: ""
sidecar:
  inject: auto
  noProxy: []
  extraArgs: []
  resources: {}
flowControl:
  enabled: true
  shares: 30
replacementWarnings:
  enabled: true
networkPolicy:
  enabled: false
  egress: []
certManager:
  enabled: false
serviceMonitor:
  enabled: false
  labels: {}
  authorization: {}
prometheusRule:
  enabled: false
  labels: {}
  disabled: []
  runbookURL: ""
grafanaDashboard:
  enabled: false
  labels: {}
podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
affinity: {}
tolerations: []
serviceAccount:
  create: true
  annotations: {}
  labels: {}
podSecurityContext: {}
containerSecurityContext: {}
startupProbe: {}
livenessProbe: {}
readinessProbe: {}
demo:
  enabled: false
