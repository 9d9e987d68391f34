# Each case has the values of an installation, and texts that some rendered objects must contain because of them.
- values:
    image: {repository: registry.example.com/proxy-operator, tag: mine}
    imagePullSecrets: [registry-login]
    namespaces: [crawlers]
    nodeSelector: {pool: system}
    operator:
      replicas: 3
      extraArgs: [--dry-run]
    leaseApiserver:
      replicas: 2
      etcd: {servers: ["https://etcd.example.com:2379"], secret: etcd-client}
    serviceMonitor: {enabled: true}
  deployments:
    proxy-operator:
    - '"image":"registry.example.com/proxy-operator:mine"'
    - '"imagePullSecrets":[{"name":"registry-login"}]'
    - '"nodeSelector":{"pool":"system"}'
    - '"replicas":3'
    - '"--dry-run"'
    - crawlers
    lease-apiserver:
    - '"replicas":2'
    - '"--etcd-servers=https://etcd.example.com:2379"'
    - '"secretName":"etcd-client"'

- values:
    priorityClassName: high
    podLabels: {team: crawling}
    operator:
      extraEnv: [{name: RUST_LOG, value: debug}]
    leaseApiserver:
      hostNetwork: true
      securePort: 7443
      admission: {enforce: true}
    sidecar: {inject: false}
    prometheusRule: {enabled: true, disabled: [ProxyPoolBanned]}
    grafanaDashboard: {enabled: true}
  deployments:
    proxy-operator:
    - '"priorityClassName":"high"'
    - '"team":"crawling"'
    - '{"name":"RUST_LOG","value":"debug"}'
    lease-apiserver:
    - '"hostNetwork":true'
    - '"containerPort":7443'
    - --enforce-admission

- values:
    operator:
      perProxyMetrics: false
    leaseApiserver:
      admission:
        grantParams: true
        params: [{apiGroups: [policy.example.com], resources: [sitelists]}]
    prometheusRule: {enabled: true, disabled: [ProxyListNotFollowed]}
  deployments:
    proxy-operator:
    - --no-per-proxy-metrics
  clusterRoles:
    lease-apiserver-admission-params:
    - '"resources":["sitelists"]'

- values:
    leaseApiserver:
      cooldown: 30m
      extraArgs: [--lease-ban-after=5m]
  deployments:
    lease-apiserver:
    - --lease-cooldown=30m
    - --lease-ban-after=5m

- values:
    flowControl: {enabled: true, shares: 55}
    networkPolicy:
      enabled: true
      egress:
      - to: [{ipBlock: {cidr: 192.0.2.0/24}}]
    tolerations:
    - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 77}
  deployments:
    lease-apiserver: ['"tolerationSeconds":77', node.kubernetes.io/not-ready]
  priorityLevels:
    crawl-leases: ['"nominalConcurrencyShares":55']
  networkPolicies:
    lease-apiserver: [192.0.2.0/24]
    proxy-operator: [192.0.2.0/24]

- values:
    prometheusRule:
      enabled: true
      labels: {release: kube-prometheus-stack}
      runbookURL: https://git.example.com/proxy-operator/blob/main/docs/operate/runbook.md
      disabled: []
  prometheusRules:
    proxy-operator:
    - https://git.example.com/proxy-operator/blob/main/docs/operate/runbook.md#leaseapierrors
    - '"release":"kube-prometheus-stack"'
    - apiserver_batch_items_total

- values:
    providerCredentialsSecret: cloud-credentials
    providers:
    - name: hetzner
      type: hetzner
      hetzner:
        tokenFile: /etc/proxy-operator-credentials/hetzner
        locations: [fsn1, nbg1]
        firewalls: [38]
        sshKeys: [ops]
    - name: digitalocean
      type: digitalocean
      digitalocean:
        tokenFile: /etc/proxy-operator-credentials/digitalocean
        regions: [fra1, ams3]
        sshKeys: [512189]
    secretNamespaces: [crawlers]
    leaseApiserver:
      extraEnv: [{name: RUST_LOG, value: "lease_apiserver::allocator=debug"}]
    prometheusRule: {enabled: true}
  deployments:
    proxy-operator: ['"secretName":"cloud-credentials"', '"mountPath":"/etc/proxy-operator-credentials"']
    lease-apiserver: ['"value":"lease_apiserver::allocator=debug"']
  prometheusRules:
    proxy-operator:
    - '"alert":"ProxyOpen"'
    - '"alert":"ProxyLoginsOutdated"'
    - '"alert":"ProxyUpdateHalted"'
    - '"alert":"ProxyPoolBelowSize"'
    - '"alert":"ProxyPasswordOverdue"'
