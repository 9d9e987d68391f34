# Permissions of proxy-operator, whatever it does. Those for its tasks are in proxies.yaml and autoscaler.yaml.
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: proxy-operator
  namespace: proxy-operator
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
# For Prometheus.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: crawl-metrics-reader
rules:
- nonResourceURLs: [/metrics]
  verbs: [get]
