# The values of the chart. values.schema.json checks them.

# For a parent chart: name this value in the `condition` of the dependency. Of the parent's `global` values, this chart reads
# imagePullSecrets and priorityClassName, unless its own are set.
enabled: true

# On OpenShift, pods get no fixed user and group, and ServiceMonitors get a token of their own. `auto` asks the cluster.
# `helm template` cannot do that, so set true there.
openshift: auto

# The image contains all programs. Build it with the Dockerfile.
image:
  repository: proxy-operator
  # Default: the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
# Names of Secrets with the credentials of the registry.
imagePullSecrets: []

# Proxies, ProxyPools and the lease API.
proxies:
  enabled: true

# AutoScalers, see docs/scale/autoscaler.md.
autoscaler:
  enabled: true
  # Prometheus servers. Write them as in config/metric-sources/prometheus.yaml.
  metricSources: []

# The cloud accounts in which the operator creates instances. Write them as in the files of config/providers. Without any,
# only External proxies work. Uninstalling the chart leaves the instances running, so delete all ProxyPools and Proxies first.
providers: []
# A Secret with the credentials of the providers and metric sources, in the namespace of the release. The operator finds
# each key as a file in /etc/proxy-operator-credentials. Give each cloud a key of its own, see docs/fleet/two-clouds.md.
providerCredentialsSecret: ""

# The only namespaces in which the operator and lease-apiserver work. List those of proxies, AutoScalers and crawlers.
# They must exist. Default: all.
namespaces: []

# The opened namespaces, which must exist. Whoever may create proxies there can start machines in your cloud accounts. The
# operator and lease-apiserver may read all Secrets there, such as passwords, and the operator may also create and change them.
secretNamespaces: []

operator:
  # One replica does the work. The others take over if it fails.
  replicas: 2
  # Export about 13 time series for each proxy. The alerts and the Grafana dashboard work without them, see docs/reference/metrics.md.
  perProxyMetrics: true
  # More flags, see proxy-operator --help.
  extraArgs: []
  # Volumes for the files that these flags name.
  extraVolumes: []
  extraVolumeMounts: []
  # Environment variables, written as in a container.
  extraEnv: []
  # Default: replicas prefer different nodes.
  topologySpreadConstraints: []
  # The request is for 1,000 proxies, and the limit for 10,000.
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 512Mi}

leaseApiserver:
  # More than one replica needs etcd.
  replicas: 1
  # Use the network of the node, if kube-apiserver cannot reach pods. Then both ports must be free on the node.
  hostNetwork: false
  securePort: 6443
  healthPort: 8081
  # Shortest length of the first cooldown after a ban, such as 30m. It lasts up to twice as long. Default: 10m.
  cooldown: ""
  # More flags, see lease-apiserver --help.
  extraArgs: []
  # Volumes for the files that these flags name.
  extraVolumes: []
  extraVolumeMounts: []
  # Environment variables, written as in a container.
  extraEnv: []
  # Default: replicas prefer different nodes.
  topologySpreadConstraints: []
  # The request is for 1,000 proxies with 10,000 leases, and the limit for ten times as many.
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 768Mi}
  # Admission policies and webhooks whose rules name the lease API always apply, see docs/leases/admission.md.
  admission:
    # Also enforce validating rules for the API group "*". Before you set it, kubectl px doctor names those that match.
    enforce: false
    # Let lease-apiserver read params. Without this or enforce, a policy with parameters fails.
    grantParams: false
    # With enforce or grantParams, lease-apiserver may read these resources in all namespaces, as the parameters of policies.
    params:
    - {apiGroups: [""], resources: [configmaps]}
  # Leases are stored on this volume, unless etcd.servers is set. Helm never deletes it.
  volume:
    # GKE's Hyperdisk needs at least 4Gi. Only some StorageClasses can enlarge an existing volume, so a larger default
    # would fail upgrades.
    size: 1Gi
    # Default: the default StorageClass of the cluster.
    storageClassName: ""
  etcd:
    # For example https://etcd.example.com:2379. http:// is possible too, without a secret.
    servers: []
    # A Secret in the namespace of the release, with the CA of etcd (ca.crt) and a client certificate (tls.crt, tls.key).
    secret: ""

# The forwarder that pods get with the label crawl.example.com/connect, see docs/crawlers/sidecar.md.
sidecar:
  # `auto` injects it if the cluster has MutatingAdmissionPolicy (1.36), and otherwise refuses pods with the label.
  # `helm template` cannot ask the cluster, so set true there. With false, the label means nothing.
  inject: auto
  # More hosts that pods reach without a proxy, such as your cluster domain if it is not cluster.local.
  noProxy: []
  # More flags, see kubectl px connect --help.
  extraArgs: []
  # Merged with requests of 10m and 32Mi, and a limit of 256Mi.
  resources: {}

# FlowSchemas and priority levels that keep requests for leases apart from the rest of the cluster, see docs/operate/monitoring.md.
flowControl:
  enabled: true
  # The part of kube-apiserver's seats for leases. They may borrow as many again. Kubernetes' own levels have 245 shares in all.
  shares: 30

# An admission policy with which kubectl warns of edits that can replace machines, see docs/fleet/replace.md.
replacementWarnings:
  enabled: true

# NetworkPolicies that let the servers work in a namespace that denies traffic by default, see docs/operate/security.md.
networkPolicy:
  enabled: false
  # Egress rules for both servers, written as in a NetworkPolicy. Default: everything is allowed.
  egress: []

# Let cert-manager issue the certificate of lease-apiserver. By default, lease-apiserver does this itself.
certManager:
  enabled: false

# Objects that make the Prometheus Operator scrape the metrics.
serviceMonitor:
  enabled: false
  # Labels by which your Prometheus selects ServiceMonitors. kube-prometheus-stack needs {release: NAME_OF_ITS_RELEASE}.
  labels: {}
  # A Secret with the token for scrapes: {credentials: {name: SECRET, key: token}}. Default: Prometheus sends its own.
  authorization: {}

# Alerts for the Prometheus Operator, see docs/operate/monitoring.md. Without it, use monitoring/alerts.yaml as a rule file.
prometheusRule:
  enabled: false
  # Labels by which your Prometheus selects PrometheusRules, as for serviceMonitor.
  labels: {}
  # Names of alerts to leave out.
  disabled: []
  # Where the people on call can read docs/operate/runbook.md. Each alert links to its section there.
  runbookURL: ""

# A ConfigMap with monitoring/dashboard.json, for the sidecar of Grafana that loads dashboards.
grafanaDashboard:
  enabled: false
  # Labels by which the sidecar selects ConfigMaps. Default: {grafana_dashboard: "1"}.
  labels: {}

# The values from here to readinessProbe apply to both servers. You can also set each of them under `operator` or
# `leaseApiserver`. There, a map is merged with this one key by key, and a list or a name replaces this one.
podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
affinity: {}
# The pods also tolerate node.kubernetes.io/not-ready and unreachable for 30 seconds, unless these cover them.
tolerations: []
serviceAccount:
  # If false, create the ServiceAccounts proxy-operator and lease-apiserver yourself.
  create: true
  annotations: {}
  labels: {}
# Merged with settings that meet the Pod Security Standard `restricted`, with 65532 as user, group and fsGroup.
podSecurityContext: {}
containerSecurityContext: {}
# Each takes enabled, initialDelaySeconds, periodSeconds, timeoutSeconds, successThreshold and failureThreshold. By default,
# a response may take 20 seconds, a start 5 minutes, and a server is restarted after 3 minutes without a response.
startupProbe: {}
livenessProbe: {}
readinessProbe: {}

# For test clusters: adds the provider `local`, a mock cloud. Its instances are real proxies.
demo:
  enabled: false
