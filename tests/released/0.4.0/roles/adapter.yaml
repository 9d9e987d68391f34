# A role with only the requests that leasing.md shows.
apiVersion: v1
kind: ServiceAccount
metadata: {name: adapter}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: adapter}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: adapter}
subjects: [{kind: ServiceAccount, name: adapter}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: adapter}
rules:
- apiGroups: [leases.crawl.example.com]
  resources: [proxyleases]
  verbs: [create, get, delete]
- apiGroups: [leases.crawl.example.com]
  resources: [proxyleases/renew, proxyleases/report, proxyleases/credentials]
  verbs: [create]
