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
# Since when Kubernetes checks who names a Secret in a pool.
- apiGroups: [admissionregistration.k8s.io]
  resources: [validatingadmissionpolicies, validatingadmissionpolicybindings]
  resourceNames: [proxy-operator-list-secrets]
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
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: proxy-operator-list-secrets
spec:
  policyName: proxy-operator-list-secrets
  validationActions: [Deny]
