# Permissions of proxy-operator for Proxies and ProxyPools.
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
# A pool also gets its members in a namespace that is not opened. Only the admission policy proxy-operator-machines asks for this.
- apiGroups: [crawl.example.com]
  resources: [providers]
  verbs: [use]
# It patches a pool only to fill in a missing `replicas`.
- apiGroups: [crawl.example.com]
  resources: [proxypools]
  verbs: [get, list, watch, patch]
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
# The operator copies the keys of existing VMs into this Secret. It may not create one itself, because that permission would
# yield the token of any ServiceAccount in this namespace.
apiVersion: v1
kind: Secret
metadata:
  name: proxy-operator-vm-keys
  namespace: proxy-operator
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: proxy-operator-vm-keys
  namespace: proxy-operator
rules:
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [proxy-operator-vm-keys]
  verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: proxy-operator-vm-keys
  namespace: proxy-operator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: proxy-operator-vm-keys
subjects:
- kind: ServiceAccount
  name: proxy-operator
  namespace: proxy-operator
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
# Opens a namespace, so that whoever may create proxies and pools there can start machines, and lets the servers use its Secrets:
#   kubectl create rolebinding proxy-operator-machines -n NAMESPACE --clusterrole=proxy-operator-machines \
#     --serviceaccount=proxy-operator:proxy-operator --serviceaccount=proxy-operator:lease-apiserver
# The admission policy proxy-operator-machines asks whether the operator has the verb `offer` in the namespace. The role `admin`
# lacks that verb, so it can neither bind this role nor write one like it.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: proxy-operator-machines
rules:
- apiGroups: [crawl.example.com]
  resources: [providers]
  verbs: [offer]
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, list, watch, create, patch]
