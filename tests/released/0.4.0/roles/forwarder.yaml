# A copy of the rules that crawl-leaser had in 0.4.0.
apiVersion: v1
kind: ServiceAccount
metadata: {name: forwarder}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: forwarder}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: forwarder}
subjects: [{kind: ServiceAccount, name: forwarder}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: forwarder}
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
- apiGroups: [leases.crawl.example.com]
  resources: [leasereviews]
  verbs: [create]
