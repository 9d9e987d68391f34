---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: proxy-operator
  namespace: proxy-operator
  labels:
    app.kubernetes.io/name: proxy-operator
    app.kubernetes.io/part-of: proxy-operator
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: proxy-operator

---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: lease-apiserver
  namespace: proxy-operator
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: proxy-operator
  namespace: proxy-operator
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: lease-apiserver
  namespace: proxy-operator
  labels:
    app.kubernetes.io/name: lease-apiserver
    app.kubernetes.io/part-of: proxy-operator
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 1Gi
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: proxy-operator-autoscaler
rules:
- apiGroups: [autoscale.example.com]
  resources: [autoscalers]
  verbs: [get, list, watch]
- apiGroups: [autoscale.example.com]
  resources: [autoscalers/status]
  verbs: [update, patch]
# To set `blockOwnerDeletion` in the owner references of ScaleBindings.
- apiGroups: [autoscale.example.com]
  resources: [autoscalers/finalizers]
  verbs: [update]
- apiGroups: [autoscale.example.com]
  resources: [scalebindings]
  verbs: [list, watch, create, delete]
# The kinds of --scalable-kinds.
- apiGroups: [apps]
  resources: [deployments, statefulsets]
  verbs: [get]
- apiGroups: [apps]
  resources: [deployments/scale, statefulsets/scale]
  verbs: [get, update]
- apiGroups: [crawl.example.com]
  resources: [proxypools]
  verbs: [get]
- apiGroups: [crawl.example.com]
  resources: [proxypools/scale]
  verbs: [get, update]
# A workload has one autoscaler only.
- apiGroups: [autoscaling]
  resources: [horizontalpodautoscalers]
  verbs: [list, watch]
- apiGroups: [leases.crawl.example.com]
  resources: [leasedemands]
  verbs: [get]
# A pool grows as soon as a lease begins to wait.
- apiGroups: [leases.crawl.example.com]
  resources: [proxyleases]
  verbs: [list, watch]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch]
---
# What it needs outside of namespaces: the queries, and the labels of namespaces that may use them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: proxy-operator-autoscaler-cluster
rules:
- apiGroups: [autoscale.example.com]
  resources: [metricprofiles]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [namespaces]
  verbs: [list, watch]
---
# Everybody with the role `view` has these permissions.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: crawl-autoscaler-viewer
  labels:
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
- apiGroups: [autoscale.example.com]
  resources: [autoscalers, scalebindings]
  verbs: [get, list, watch]
---
# Everybody with the role `edit` or `admin` has these permissions.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: crawl-autoscaler-editor
  labels:
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
- apiGroups: [autoscale.example.com]
  resources: [autoscalers]
  verbs: [get, list, watch, create, update, patch, delete, deletecollection]
# Whoever may delete an AutoScaler may also delete what it reserves.
- apiGroups: [autoscale.example.com]
  resources: [scalebindings]
  verbs: [get, list, watch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: lease-apiserver
rules:
# The proxies that can be leased.
- apiGroups: [crawl.example.com]
  resources: [proxies, proxypools]
  verbs: [get, list, watch]
# A lease ends with its pod. Only the metadata of pods is read.
- apiGroups: [""]
  resources: [pods]
  verbs: [get, list, watch]
# Limits on the number of leases.
- apiGroups: [""]
  resources: [resourcequotas]
  verbs: [get, list, watch]
---
# What it needs outside of namespaces.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: lease-apiserver-cluster
rules:
# With this ConfigMap of kube-system, it verifies kube-apiserver, which forwards the names of callers.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [extension-apiserver-authentication]
  verbs: [get, list, watch]
# Pools select namespaces by label. A terminating namespace gets no new leases.
- apiGroups: [""]
  resources: [namespaces]
  verbs: [get, list, watch]
# kube-apiserver does not run admission for the lease API, so lease-apiserver does.
- apiGroups: [admissionregistration.k8s.io]
  resources: [validatingadmissionpolicies, validatingadmissionpolicybindings, validatingwebhookconfigurations]
  verbs: [list, watch]
# Its APIService gets the authority of its serving certificate.
- apiGroups: [apiregistration.k8s.io]
  resources: [apiservices]
  resourceNames: [v1alpha1.leases.crawl.example.com]
  verbs: [get, patch]
---
# Bind this with a RoleBinding in each namespace whose proxies need a password:
#   kubectl create rolebinding lease-apiserver-secrets -n NAMESPACE \
#     --clusterrole=lease-apiserver-secrets --serviceaccount=proxy-operator:lease-apiserver
# By default it is bound nowhere. Holders of leases get the password of their proxy.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: lease-apiserver-secrets
rules:
- apiGroups: [""]
  resources: [secrets]
  verbs: [get]
---
# For crawlers: create, renew, report on and delete leases. Bind it in the namespace of the crawlers.
# Everybody with the role `edit` has these permissions, too.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: crawl-leaser
  labels:
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
- apiGroups: [leases.crawl.example.com]
  resources: [proxyleases]
  verbs: [create, get, list, watch, delete]
- apiGroups: [leases.crawl.example.com]
  resources: [proxyleases/renew, proxyleases/report, proxyleases/credentials]
  verbs: [create]
- apiGroups: [leases.crawl.example.com]
  resources: [proxyendpoints, proxycooldowns, proxysites]
  verbs: [get, list, watch]
- apiGroups: [leases.crawl.example.com]
  resources: [leasedemands, proxymetrics, proxyusages]
  verbs: [get, list]
# Asks which proxies could be leased. It leases none.
- apiGroups: [leases.crawl.example.com]
  resources: [leasereviews]
  verbs: [create]
---
# Read-only access.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: crawl-lease-viewer
  labels:
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
- apiGroups: [leases.crawl.example.com]
  resources: [proxyleases, proxyendpoints, proxycooldowns, proxysites]
  verbs: [get, list, watch]
- apiGroups: [leases.crawl.example.com]
  resources: [leaseadmissions, leasedemands, proxymetrics, proxyusages]
  verbs: [get, list]
---
# For administrators of a namespace: change, renew and delete the leases of others, and decide how long exits rest for a
# site.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: crawl-lease-manager
  labels:
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
- apiGroups: [leases.crawl.example.com]
  resources: [proxyleases]
  verbs: [get, list, watch, update, patch, delete, deletecollection, manage]
- apiGroups: [leases.crawl.example.com]
  resources: [proxyleases/renew, proxyleases/report, proxyleases/credentials]
  verbs: [create]
- apiGroups: [leases.crawl.example.com]
  resources: [proxycooldowns, proxysites]
  verbs: [get, list, watch, create, update, patch, delete, deletecollection]
# poolusages show what other namespaces have crawled through the pools of this one.
- apiGroups: [leases.crawl.example.com]
  resources: [proxyusages, poolusages]
  verbs: [get, list]
---
# To authenticate and authorize clients that read its metrics.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: proxy-operator-cluster
rules:
- apiGroups: [authentication.k8s.io]
  resources: [tokenreviews]
  verbs: [create]
- apiGroups: [authorization.k8s.io]
  resources: [subjectaccessreviews]
  verbs: [create]
---
# For Prometheus.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: crawl-metrics-reader
rules:
- nonResourceURLs: [/metrics]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: proxy-operator
rules:
# It creates and deletes the members of pools. It patches finalizers and annotations.
- apiGroups: [crawl.example.com]
  resources: [proxies]
  verbs: [get, list, watch, create, delete, patch]
- apiGroups: [crawl.example.com]
  resources: [proxypools]
  verbs: [get, list, watch]
- apiGroups: [crawl.example.com]
  resources: [proxies/status, proxypools/status]
  verbs: [update]
# To set `blockOwnerDeletion` in the owner references of pool members and generated Secrets.
- apiGroups: [crawl.example.com]
  resources: [proxies/finalizers, proxypools/finalizers]
  verbs: [update]
# Before it deletes a proxy, it waits until lease-apiserver has ended the leases.
- apiGroups: [leases.crawl.example.com]
  resources: [proxyendpoints]
  verbs: [get, list]
# With `healthyIntervalSeconds`, it probes a proxy early when crawlers report errors.
- apiGroups: [leases.crawl.example.com]
  resources: [proxymetrics]
  verbs: [list]
# For pools with `replaceBanned`, it reads which members are banned.
- apiGroups: [leases.crawl.example.com]
  resources: [leasedemands]
  verbs: [get]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch]
---
# What it needs outside of namespaces.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: proxy-operator-proxies-cluster
rules:
# Whether the lease API is installed.
- apiGroups: [apiregistration.k8s.io]
  resources: [apiservices]
  resourceNames: [v1alpha1.leases.crawl.example.com]
  verbs: [get]
# The UID of kube-system identifies the cluster in the tags of instances.
- apiGroups: [""]
  resources: [namespaces]
  resourceNames: [kube-system]
  verbs: [get]
# Since when Kubernetes checks who names a Secret in a pool.
- apiGroups: [admissionregistration.k8s.io]
  resources: [validatingadmissionpolicies, validatingadmissionpolicybindings]
  resourceNames: [proxy-operator-list-secrets]
  verbs: [get]
---
# Bind this with a RoleBinding in each namespace whose proxies or pools refer to Secrets (auth, cloudInit,
# external.listFrom):
#   kubectl create rolebinding proxy-operator-secrets -n NAMESPACE \
#     --clusterrole=proxy-operator-secrets --serviceaccount=proxy-operator:proxy-operator
# By default it is bound nowhere, so no component can read all Secrets. `create` is for auth.generate and
# external.listFrom, `patch` for auth.rotateSeconds and external.listFrom. With `list` and `watch`, changes of
# Secrets apply at once.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: proxy-operator-secrets
rules:
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, list, watch, create, patch]
---
# Everybody with the role `view` has these permissions.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: crawl-proxy-viewer
  labels:
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
- apiGroups: [crawl.example.com]
  resources: [proxies, proxypools]
  verbs: [get, list, watch]
---
# Everybody with the role `edit` or `admin` has these permissions. Whoever creates a Proxy starts a machine, and decides
# what runs on it.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: crawl-proxy-editor
  labels:
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
- apiGroups: [crawl.example.com]
  resources: [proxies, proxypools]
  verbs: [get, list, watch, create, update, patch, delete, deletecollection]
- apiGroups: [crawl.example.com]
  resources: [proxypools/scale]
  verbs: [get, update, patch]
---
# For fleet owners who do not have the role `edit`. They manage proxies and cooldowns, and see leases.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: crawl-fleet-owner
rules:
- apiGroups: [crawl.example.com]
  resources: [proxies, proxypools]
  verbs: [get, list, watch, create, update, patch, delete, deletecollection]
- apiGroups: [crawl.example.com]
  resources: [proxypools/scale]
  verbs: [get, update, patch]
- apiGroups: [leases.crawl.example.com]
  resources: [proxyleases, proxyendpoints]
  verbs: [get, list, watch]
- apiGroups: [leases.crawl.example.com]
  resources: [leasedemands, proxymetrics, proxyusages, poolusages]
  verbs: [get, list]
- apiGroups: [leases.crawl.example.com]
  resources: [proxycooldowns, proxysites]
  verbs: [get, list, watch, create, update, patch, delete, deletecollection]

---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: proxy-operator-autoscaler
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: proxy-operator-autoscaler
subjects:
- kind: ServiceAccount
  name: proxy-operator
  namespace: proxy-operator
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: proxy-operator-autoscaler-cluster
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: proxy-operator-autoscaler-cluster
subjects:
- kind: ServiceAccount
  name: proxy-operator
  namespace: proxy-operator
---
# Lets it authenticate and authorize its callers (TokenReview and SubjectAccessReview).
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: lease-apiserver-auth-delegator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: system:auth-delegator
subjects:
- kind: ServiceAccount
  name: lease-apiserver
  namespace: proxy-operator
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: lease-apiserver
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: lease-apiserver
subjects:
- kind: ServiceAccount
  name: lease-apiserver
  namespace: proxy-operator
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: lease-apiserver-cluster
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: lease-apiserver-cluster
subjects:
- kind: ServiceAccount
  name: lease-apiserver
  namespace: proxy-operator
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: proxy-operator-cluster
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: proxy-operator-cluster
subjects:
- kind: ServiceAccount
  name: proxy-operator
  namespace: proxy-operator
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: proxy-operator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: proxy-operator
subjects:
- kind: ServiceAccount
  name: proxy-operator
  namespace: proxy-operator
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: proxy-operator-proxies-cluster
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: proxy-operator-proxies-cluster
subjects:
- kind: ServiceAccount
  name: proxy-operator
  namespace: proxy-operator
---
# All replicas share one serving certificate.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: lease-apiserver-certificate
  namespace: proxy-operator
rules:
- apiGroups: [""]
  resources: [secrets]
  verbs: [create]
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [lease-apiserver-tls]
  verbs: [get, update]
---
# Leader election.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: proxy-operator-leader-election
  namespace: proxy-operator
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [proxy-operator]
  verbs: [get, update]
---
# Which instances it has left in a cloud (`deletionPolicy: Abandon`).
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: proxy-operator-abandoned-instances
  namespace: proxy-operator
rules:
- apiGroups: [""]
  resources: [configmaps]
  verbs: [create]
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [proxy-operator-abandoned-instances]
  verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: lease-apiserver-certificate
  namespace: proxy-operator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: lease-apiserver-certificate
subjects:
- kind: ServiceAccount
  name: lease-apiserver
  namespace: proxy-operator
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: proxy-operator-leader-election
  namespace: proxy-operator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: proxy-operator-leader-election
subjects:
- kind: ServiceAccount
  name: proxy-operator
  namespace: proxy-operator
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: proxy-operator-abandoned-instances
  namespace: proxy-operator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: proxy-operator-abandoned-instances
subjects:
- kind: ServiceAccount
  name: proxy-operator
  namespace: proxy-operator
---
apiVersion: v1
kind: Service
metadata:
  name: lease-apiserver
  namespace: proxy-operator
  labels:
    app.kubernetes.io/name: lease-apiserver
    app.kubernetes.io/part-of: proxy-operator
spec:
  selector:
    app.kubernetes.io/name: lease-apiserver
  ports:
  - {name: https, port: 443, targetPort: https}
---
apiVersion: v1
kind: Service
metadata:
  name: proxy-operator
  namespace: proxy-operator
  labels:
    app.kubernetes.io/name: proxy-operator
    app.kubernetes.io/part-of: proxy-operator
spec:
  selector:
    app.kubernetes.io/name: proxy-operator
  ports:
  - {name: metrics, port: 8443, targetPort: metrics}

---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: lease-apiserver
  namespace: proxy-operator
  labels:
    app.kubernetes.io/name: lease-apiserver
    app.kubernetes.io/part-of: proxy-operator
spec:
  replicas: 1
  # Only one process can use the volume.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      app.kubernetes.io/name: lease-apiserver
  template:
    metadata:
      labels:
        app.kubernetes.io/name: lease-apiserver
        app.kubernetes.io/part-of: proxy-operator
    spec:
      serviceAccountName: lease-apiserver
      tolerations:
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Exists
        tolerationSeconds: 30
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Exists
        tolerationSeconds: 30
      securityContext:
        fsGroup: 65532
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels:
            app.kubernetes.io/name: lease-apiserver
      # Longer than --shutdown-delay-duration and --shutdown-grace together.
      terminationGracePeriodSeconds: 45
      containers:
      - name: lease-apiserver
        image: proxy-operator:0.8.0
        imagePullPolicy: IfNotPresent
        command: [lease-apiserver]
        args:
        - --secure-port=6443
        - --admin-address=[::]:8081
        - --cert-dir=/run/lease-apiserver
        - --store=redb:///var/lib/lease-apiserver/leases.redb
        ports:
        - {name: https, containerPort: 6443}
        - {name: health, containerPort: 8081}
        livenessProbe:
          failureThreshold: 6
          httpGet:
            path: /healthz
            port: health
          periodSeconds: 30
          timeoutSeconds: 20
        readinessProbe:
          failureThreshold: 3
          httpGet:
            path: /readyz
            port: health
          periodSeconds: 5
          timeoutSeconds: 20
        startupProbe:
          failureThreshold: 150
          httpGet:
            path: /healthz
            port: health
          periodSeconds: 2
          timeoutSeconds: 20
        resources:
          limits:
            memory: 768Mi
          requests:
            cpu: 100m
            memory: 128Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        volumeMounts:
        - {name: tls, mountPath: /run/lease-apiserver}
        - {name: leases, mountPath: /var/lib/lease-apiserver}
      volumes:
      - name: tls
        emptyDir: {medium: Memory}
      - name: leases
        persistentVolumeClaim: {claimName: lease-apiserver}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: proxy-operator
  namespace: proxy-operator
  labels:
    app.kubernetes.io/name: proxy-operator
    app.kubernetes.io/part-of: proxy-operator
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: proxy-operator
  template:
    metadata:
      labels:
        app.kubernetes.io/name: proxy-operator
        app.kubernetes.io/part-of: proxy-operator
    spec:
      serviceAccountName: proxy-operator
      securityContext:
        fsGroup: 65532
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels:
            app.kubernetes.io/name: proxy-operator
      terminationGracePeriodSeconds: 30
      containers:
      - name: proxy-operator
        image: proxy-operator:0.8.0
        imagePullPolicy: IfNotPresent
        command: [proxy-operator]
        args:
        - --bind-address=[::]:8081
        - --metrics-address=[::]:8443
        ports:
        - {name: health, containerPort: 8081}
        - {name: metrics, containerPort: 8443}
        livenessProbe:
          failureThreshold: 6
          httpGet:
            path: /healthz
            port: health
          periodSeconds: 30
          timeoutSeconds: 20
        readinessProbe:
          failureThreshold: 3
          httpGet:
            path: /readyz
            port: health
          periodSeconds: 5
          timeoutSeconds: 20
        startupProbe:
          failureThreshold: 150
          httpGet:
            path: /healthz
            port: health
          periodSeconds: 2
          timeoutSeconds: 20
        resources:
          limits:
            memory: 512Mi
          requests:
            cpu: 50m
            memory: 64Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
---
# Makes kube-apiserver forward requests for leases.
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata:
  name: v1alpha1.leases.crawl.example.com
  labels:
    app.kubernetes.io/name: lease-apiserver
    app.kubernetes.io/part-of: proxy-operator
spec:
  group: leases.crawl.example.com
  version: v1alpha1
  groupPriorityMinimum: 1000
  versionPriority: 15
  service:
    name: lease-apiserver
    namespace: proxy-operator
    port: 443
  # lease-apiserver sets caBundle.

---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata:
  name: lease-apiserver
  labels:
    app.kubernetes.io/name: lease-flow-control
    app.kubernetes.io/part-of: proxy-operator
spec:
  matchingPrecedence: 950
  priorityLevelConfiguration: {name: lease-apiserver}
  rules:
  - subjects:
    - kind: ServiceAccount
      serviceAccount: {name: lease-apiserver, namespace: "proxy-operator"}
    resourceRules:
    - {apiGroups: ["*"], resources: ["*"], verbs: ["*"], namespaces: ["*"], clusterScope: true}
---
# The operator also uses the lease API. It stays at the level of other controllers, and does not wait behind crawlers.
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata:
  name: proxy-operator
  labels:
    app.kubernetes.io/name: lease-flow-control
    app.kubernetes.io/part-of: proxy-operator
spec:
  matchingPrecedence: 8400
  priorityLevelConfiguration: {name: workload-low}
  distinguisherMethod: {type: ByUser}
  rules:
  - subjects:
    - kind: ServiceAccount
      serviceAccount: {name: proxy-operator, namespace: "proxy-operator"}
    resourceRules:
    - {apiGroups: [leases.crawl.example.com], resources: ["*"], verbs: ["*"], namespaces: ["*"], clusterScope: true}
---
# It comes after the schemas of Kubernetes' own controllers (up to 900), and before that of all ServiceAccounts (9000).
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata:
  name: crawl-leases
  labels:
    app.kubernetes.io/name: lease-flow-control
    app.kubernetes.io/part-of: proxy-operator
spec:
  matchingPrecedence: 8500
  priorityLevelConfiguration: {name: crawl-leases}
  distinguisherMethod: {type: ByNamespace}
  rules:
  - subjects:
    - kind: Group
      group: {name: "system:authenticated"}
    resourceRules:
    - {apiGroups: [leases.crawl.example.com], resources: ["*"], verbs: ["*"], namespaces: ["*"], clusterScope: true}

---
# API Priority and Fairness. Requests for leases get a bounded part of kube-apiserver's seats, so they hold up nobody else.
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata:
  name: crawl-leases
  labels:
    app.kubernetes.io/name: lease-flow-control
    app.kubernetes.io/part-of: proxy-operator
spec:
  type: Limited
  limited:
    nominalConcurrencyShares: 30
    lendablePercent: 50
    borrowingLimitPercent: 100
    limitResponse:
      type: Queue
      # The queues are long, because all crawlers of a namespace share six of them, and may start at the same moment.
      queuing: {queues: 64, handSize: 6, queueLengthLimit: 200}
---
# A request for a lease keeps its seat while lease-apiserver checks its permissions and reads its pod or Secret. Those calls
# need seats that are never lent to anybody.
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata:
  name: lease-apiserver
  labels:
    app.kubernetes.io/name: lease-flow-control
    app.kubernetes.io/part-of: proxy-operator
spec:
  type: Limited
  limited:
    nominalConcurrencyShares: 10
    lendablePercent: 0
    borrowingLimitPercent: 200
    limitResponse:
      type: Queue
      queuing: {queues: 1, handSize: 1, queueLengthLimit: 2000}
---
# A HorizontalPodAutoscaler for a workload that an AutoScaler scales is refused.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: one-autoscaler-per-workload
spec:
  failurePolicy: Ignore
  paramKind:
    apiVersion: autoscale.example.com/v1alpha1
    kind: ScaleBinding
  matchConstraints:
    resourceRules:
    - apiGroups: [autoscaling]
      apiVersions: ["*"]
      operations: [CREATE, UPDATE]
      resources: [horizontalpodautoscalers]
  validations:
  - expression: >-
      object.spec.scaleTargetRef.kind != params.spec.targetRef.kind
      || object.spec.scaleTargetRef.name != params.spec.targetRef.name
    messageExpression: >-
      'the AutoScaler ' + params.spec.holder.name + ' scales this workload: delete it first, or set its dryRun. If it is
      gone, delete the ScaleBinding ' + params.metadata.name
---
# A pool shows the content of its Secret in its members. So whoever names a Secret in a pool must be allowed to read it, or
# let the operator check its label. Without this policy, the operator requires the label for all pools.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: proxy-operator-list-secrets
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [crawl.example.com], apiVersions: [v1alpha1], operations: [CREATE, UPDATE], resources: [proxypools]}
  variables:
  # The Secret that the operator reads without a label: for the new object, and then for the old one.
  - name: secrets
    expression: >-
      [object, oldObject].map(pool, pool == null ||
      pool.metadata.?annotations[?"crawl.example.com/require-list-label"].orValue("") == "true"
      ? optional.none() : pool.?spec.?external.?listFrom.?secretRef)
  validations:
  - expression: >-
      !variables.secrets[0].hasValue() || variables.secrets[0] == variables.secrets[1] ||
      authorizer.group("").resource("secrets").namespace(request.namespace)
      .name(object.spec.external.listFrom.secretRef.name).check("get").allowed()
    reason: Forbidden
    message: >-
      spec.external.listFrom.secretRef.name: you may not read this Secret. Ask its owner to give it the label
      crawl.example.com/proxy-list=true, and give the pool the annotation crawl.example.com/require-list-label: "true"
---
# Makes kubectl warn of an edit that can replace or delete machines, also in a dry run. It refuses nothing.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: proxy-operator-replacements
  labels:
    app.kubernetes.io/name: replacement-warnings
    app.kubernetes.io/part-of: proxy-operator
spec:
  failurePolicy: Ignore
  matchConstraints:
    # Without subresources, so neither `kubectl scale` nor an AutoScaler causes a warning.
    resourceRules:
    - {apiGroups: [crawl.example.com], apiVersions: [v1alpha1], operations: [UPDATE], resources: [proxies, proxypools]}
  variables:
  - name: isPool
    expression: request.resource.resource == "proxypools"
  # The spec of the Proxy, or that in the pool's template.
  - name: before
    expression: 'variables.isPool ? dyn(oldObject.spec).template.spec : dyn(oldObject.spec)'
  - name: after
    expression: 'variables.isPool ? dyn(object.spec).template.spec : dyn(object.spec)'
  - name: hasMachines
    expression: variables.before.mode == "Managed" || variables.after.mode == "Managed"
  - name: isUpdating
    expression: >-
      variables.isPool && dyn(oldObject).?status.?updatedReplicas.orValue(0) < dyn(oldObject).?status.?replicas.orValue(0)
  - name: changed
    expression: >-
      [
      variables.before.?auth.?allowedCIDRs.orValue([]) == variables.after.?auth.?allowedCIDRs.orValue([]) ? "" : "auth.allowedCIDRs",
      variables.before.?auth.?generate.orValue(false) == variables.after.?auth.?generate.orValue(false) ? "" : "auth.generate",
      variables.before.?auth.?perLease.orValue(false) == variables.after.?auth.?perLease.orValue(false) ? "" : "auth.perLease",
      variables.before.?auth.?secretRef.?name.orValue("") == variables.after.?auth.?secretRef.?name.orValue("") ? "" : "auth.secretRef.name",
      variables.before.?cloudInit.?inline.orValue("") == variables.after.?cloudInit.?inline.orValue("") ? "" : "cloudInit.inline",
      variables.before.?cloudInit.?secretRef.?key.orValue("") == variables.after.?cloudInit.?secretRef.?key.orValue("") ? "" : "cloudInit.secretRef.key",
      variables.before.?cloudInit.?secretRef.?name.orValue("") == variables.after.?cloudInit.?secretRef.?name.orValue("") ? "" : "cloudInit.secretRef.name",
      variables.before.?mode.orValue("") == variables.after.?mode.orValue("") ? "" : "mode",
      variables.before.?placement.?image.orValue("") == variables.after.?placement.?image.orValue("") ? "" : "placement.image",
      variables.before.?placement.?machineType.orValue("") == variables.after.?placement.?machineType.orValue("") ? "" : "placement.machineType",
      variables.before.?placement.?network.orValue("") == variables.after.?placement.?network.orValue("") ? "" : "placement.network",
      variables.before.?placement.?spot.orValue(false) == variables.after.?placement.?spot.orValue(false) ? "" : "placement.spot",
      variables.before.?placement.?subnetwork.orValue("") == variables.after.?placement.?subnetwork.orValue("") ? "" : "placement.subnetwork",
      variables.before.?placement.?zone.orValue("") == variables.after.?placement.?zone.orValue("") ? "" : "placement.zone",
      variables.before.?port.orValue(0) == variables.after.?port.orValue(0) ? "" : "port",
      variables.before.?provider.orValue("") == variables.after.?provider.orValue("") ? "" : "provider",
      ].filter(field, field != "")
  validations:
  - expression: '!variables.hasMachines || variables.changed.size() == 0'
    messageExpression: >-
      "changing " + variables.changed.map(field, (variables.isPool ? "spec.template.spec." : "spec.") + field).join(", ") +
      (variables.isPool
      ? " can replace the machines of pool " + object.metadata.name + " and change their addresses."
      : " can replace the machine of proxy " + object.metadata.name + " and change its address.") +
      (variables.isUpdating ? " But if you are taking the last edit back, the machines that are not replaced yet stay." : "") +
      " This is only a warning, and does not stop the edit."
  - expression: >-
      !variables.isPool || !variables.hasMachines || dyn(oldObject.spec).replicas < 3 || dyn(object.spec).replicas != 1
    messageExpression: >-
      "spec.replicas falls from " + string(dyn(oldObject.spec).replicas) + " to 1, which is its default when a manifest leaves it out." +
      " Pool " + object.metadata.name + " then deletes all machines but one, and loses their addresses." +
      " This is only a warning, and does not stop the edit."
---
# Refuses pods on which the label crawl.example.com/connect would not work. They would crawl from the address of their node.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: proxy-operator-sidecar
  labels: {app.kubernetes.io/part-of: proxy-operator}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [pods]}
    objectSelector:
      matchExpressions:
      - {key: crawl.example.com/connect, operator: Exists}
  matchConditions:
  - name: label-is-new
    expression: >-
      object.metadata.?labels[?"crawl.example.com/connect"].hasValue() && (oldObject == null ||
      oldObject.metadata.?labels[?"crawl.example.com/connect"] != object.metadata.?labels[?"crawl.example.com/connect"])
  variables:
  - name: pool
    expression: object.metadata.labels["crawl.example.com/connect"]
  - name: containers
    expression: object.spec.?initContainers.orValue([]) + object.spec.containers
  validations:
  - expression: oldObject == null
    message: >-
      metadata.labels[crawl.example.com/connect]: it takes effect only when a pod is created; set it in the pod template
  - expression: >-
      variables.pool.matches("^[a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*$") &&
      !(variables.pool in ["true", "false"])
    message: >-
      metadata.labels[crawl.example.com/connect]: it must be the name of a ProxyPool, such as eu; for a pod without the
      sidecar, remove the label
  - expression: variables.containers.exists(c, c.name == "px-forwarder")
    message: >-
      metadata.labels[crawl.example.com/connect]: the sidecar is not injected in this cluster or namespace; turn injection on
      (Kubernetes 1.36) or add the container px-forwarder yourself, see docs/crawlers/sidecar.md of proxy-operator
  - expression: '!object.spec.?hostNetwork.orValue(false)'
    message: >-
      spec.hostNetwork: every process of the node could lease proxies as this pod; remove hostNetwork or the label
      crawl.example.com/connect
  - expression: >-
      variables.containers.all(c, c.name == "px-forwarder" ||
      c.?ports.orValue([]).all(port, !(port.containerPort in [3128, 3129]) || port.protocol != "TCP"))
    message: >-
      spec.containers[].ports: the sidecar needs the ports 3128 and 3129; use others, or remove the label
      crawl.example.com/connect and add the sidecar with other ports, see docs/crawlers/sidecar.md of proxy-operator
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: one-autoscaler-per-workload
spec:
  policyName: one-autoscaler-per-workload
  validationActions: [Deny]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: proxy-operator-list-secrets
spec:
  policyName: proxy-operator-list-secrets
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: proxy-operator-replacements
  labels:
    app.kubernetes.io/name: replacement-warnings
    app.kubernetes.io/part-of: proxy-operator
spec:
  policyName: proxy-operator-replacements
  validationActions: [Warn]

---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: proxy-operator-sidecar
  labels: {app.kubernetes.io/part-of: proxy-operator}
spec:
  policyName: proxy-operator-sidecar
  validationActions: [Deny]

