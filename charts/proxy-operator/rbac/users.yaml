# Roles for the users of proxies. The roles for leases are in lease-apiserver.yaml.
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
# Everybody with the role `edit` or `admin` has these permissions. They start machines only in a namespace that is opened
# with the role proxy-operator-machines.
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
# For fleet owners who do not have the role `edit`. They manage proxies and cooldowns, and see leases and AutoScalers.
# Keep this within the role `admin`, or the administrator of a namespace could not grant it.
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
  resources: [leasablepools, leaseadmissions, leasedemands, proxymetrics, proxyusages, poolusages]
  verbs: [get, list]
- apiGroups: [leases.crawl.example.com]
  resources: [leasereviews]
  verbs: [create]
- apiGroups: [leases.crawl.example.com]
  resources: [proxycooldowns, proxysites]
  verbs: [get, list, watch, create, update, patch, delete, deletecollection]
- apiGroups: [autoscale.example.com]
  resources: [autoscalers]
  verbs: [get, list, watch]
- apiGroups: ["", events.k8s.io]
  resources: [events]
  verbs: [get, list, watch]
