# Permissions of lease-apiserver, and roles for its users.
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: lease-apiserver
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
  resources: [validatingadmissionpolicies, validatingadmissionpolicybindings, validatingwebhookconfigurations,
              mutatingadmissionpolicies, mutatingadmissionpolicybindings, mutatingwebhookconfigurations]
  verbs: [list, watch]
# Its APIService gets the authority of its serving certificate.
- apiGroups: [apiregistration.k8s.io]
  resources: [apiservices]
  resourceNames: [v1alpha1.leases.crawl.example.com]
  verbs: [get, patch]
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
  resources: [leasablepools, leasedemands, proxymetrics, proxyusages]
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
# For those on call: read the fleet, change, renew and delete the leases of others, and decide how long exits rest for a
# site. Every namespace's `admin` has these permissions, so they include no Secrets and no change of proxies or pools.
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
- apiGroups: [leases.crawl.example.com]
  resources: [proxyendpoints]
  verbs: [get, list, watch]
# poolusages show who holds the proxies of this namespace, and what other namespaces crawl through them.
- apiGroups: [leases.crawl.example.com]
  resources: [leasablepools, leaseadmissions, leasedemands, proxymetrics, proxyusages, poolusages]
  verbs: [get, list]
- apiGroups: [leases.crawl.example.com]
  resources: [leasereviews]
  verbs: [create]
- apiGroups: [crawl.example.com]
  resources: [proxies, proxypools]
  verbs: [get, list, watch]
- apiGroups: [autoscale.example.com]
  resources: [autoscalers]
  verbs: [get, list, watch]
- apiGroups: ["", events.k8s.io]
  resources: [events]
  verbs: [get, list, watch]
