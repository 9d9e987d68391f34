# Injects the sidecar on Kubernetes 1.36 or newer: kubectl apply -f manifests/optional/sidecar-injection.yaml
# `make manifests` renders this file from charts/proxy-operator.
---
# Adds the forwarder to new pods with the label crawl.example.com/connect. See docs/crawlers/sidecar.md.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata:
  name: proxy-operator-sidecar
  labels: {app.kubernetes.io/part-of: proxy-operator}
spec:
  # Without the sidecar, a crawler would use the address of its node.
  failurePolicy: Fail
  # Containers that webhooks add later, such as those of a service mesh, get no proxy.
  reinvocationPolicy: Never
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
    objectSelector:
      matchExpressions:
      - {key: crawl.example.com/connect, operator: Exists}
  matchConditions:
  - name: has-no-sidecar
    expression: >-
      !(object.spec.?initContainers.orValue([]) + object.spec.?containers.orValue([])).exists(c, c.name == "px-forwarder")
  variables:
  - name: annotations
    expression: object.metadata.?annotations.orValue({})
  # The kubelet expands $(NAME).
  - name: bypassed
    expression: >-
      ["localhost,127.0.0.1,::1,.svc,.cluster.local,kubernetes.default,$(KUBERNETES_SERVICE_HOST),169.254.169.254,169.254.170.2,169.254.170.23,fd00:ec2::254,fd00:ec2::23,metadata.google.internal",
      string(variables.annotations[?"crawl.example.com/no-proxy"].orValue(""))].filter(hosts, hosts != "").join(",")
  # Programs read only one of the two spellings, so both must have the same value.
  - name: otherSpelling
    expression: >-
      {"HTTP_PROXY": "http_proxy", "http_proxy": "HTTP_PROXY", "HTTPS_PROXY": "https_proxy", "https_proxy": "HTTPS_PROXY",
      "NO_PROXY": "no_proxy", "no_proxy": "NO_PROXY"}
  # The new `env` of each init container, and then of each container.
  - name: environments
    expression: |-
      (object.spec.?initContainers.orValue([]) + object.spec.?containers.orValue([])).map(c, c.?env.orValue([])).map(env,
        // The container's own variables stay. Its NO_PROXY is extended; "*" works only alone.
        env.map(e, e.name in ["NO_PROXY", "no_proxy"] && !has(e.valueFrom) && e.?value.orValue("") != "*"
          ? dyn({"name": string(e.name), "value": (e.?value.orValue("") == "" ? "" : string(e.value) + ",") + variables.bypassed})
          : e) +
        // A value from a ConfigMap can only be extended by a second definition.
        env.filter(e, e.name in ["NO_PROXY", "no_proxy"] && has(e.valueFrom))
          .map(e, dyn({"name": string(e.name), "value": "$(" + string(e.name) + ")," + variables.bypassed})) +
        ["HTTP_PROXY", "http_proxy", "HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy"]
          .filter(name, !env.exists(e, e.name == name))
          .map(name, dyn({"name": name, "value":
            env.exists(e, e.name == variables.otherSpelling[name]) ? "$(" + variables.otherSpelling[name] + ")" :
            name in ["NO_PROXY", "no_proxy"] ? variables.bypassed : "http://127.0.0.1:3129"})))
  - name: initContainers
    expression: size(object.spec.?initContainers.orValue([]))
  - name: sidecar
    expression: |-
      {
        "args": dyn(["--listen-without-auth=127.0.0.1:3129"]),
        "command": dyn(["kubectl-px","connect"]),
        "image": dyn("proxy-operator:0.9.0"),
        "imagePullPolicy": dyn("IfNotPresent"),
        "name": dyn("px-forwarder"),
        "resources": dyn({
          "limits": dyn({
            "memory": dyn("256Mi"),
          }),
          "requests": dyn({
            "cpu": dyn("10m"),
            "memory": dyn("32Mi"),
          }),
        }),
        "restartPolicy": dyn("Always"),
        "securityContext": dyn({
          "allowPrivilegeEscalation": dyn(false),
          "capabilities": dyn({
            "drop": dyn(["ALL"]),
          }),
          "readOnlyRootFilesystem": dyn(true),
          "runAsNonRoot": dyn(true),
          "runAsUser": dyn(65532),
          "seccompProfile": dyn({
            "type": dyn("RuntimeDefault"),
          }),
        }),
        "startupProbe": dyn({
          "exec": dyn({
            "command": dyn(["kubectl-px","connect","--check"]),
          }),
          "failureThreshold": dyn(300),
          "periodSeconds": dyn(1),
          "timeoutSeconds": dyn(20),
        }),
        "terminationMessagePolicy": dyn("FallbackToLogsOnError"),
        "volumeMounts": dyn([{
          "mountPath": dyn("/var/run/secrets/kubernetes.io/serviceaccount"),
          "name": dyn("px-forwarder-token"),
          "readOnly": dyn(true),
        }]),
      }
  - name: sidecarEnvironment
    expression: |-
      [dyn({"name": dyn("POD_NAME"), "valueFrom": dyn({"fieldRef": {"fieldPath": "metadata.name"}})}),
       dyn({"name": "PX_POOL", "value": string(object.metadata.labels["crawl.example.com/connect"])})] +
      ["selector", "session", "site"].filter(key, ("crawl.example.com/" + key) in variables.annotations)
        .map(key, dyn({"name": "PX_" + key.upperAscii(), "value": string(variables.annotations["crawl.example.com/" + key])}))
  - name: token
    expression: |-
      {
        "name": dyn("px-forwarder-token"),
        "projected": dyn({
          "sources": dyn([{
            "serviceAccountToken": dyn({
              "expirationSeconds": dyn(3607),
              "path": dyn("token"),
            }),
          }, {
            "configMap": dyn({
              "items": dyn([{
                "key": dyn("ca.crt"),
                "path": dyn("ca.crt"),
              }]),
              "name": dyn("kube-root-ca.crt"),
            }),
          }, {
            "downwardAPI": dyn({
              "items": dyn([{
                "fieldRef": dyn({
                  "fieldPath": dyn("metadata.namespace"),
                }),
                "path": dyn("namespace"),
              }]),
            }),
          }]),
        }),
      }
  mutations:
  # The sidecar comes first, so that init containers can use it.
  - patchType: JSONPatch
    jsonPatch:
      expression: |-
        variables.environments.transformList(i, env, JSONPatch{op: "add", value: env, path: i < variables.initContainers
          ? "/spec/initContainers/" + string(i) + "/env"
          : "/spec/containers/" + string(i - variables.initContainers) + "/env"}) +
        (variables.initContainers > 0 ? [] : [JSONPatch{op: "add", path: "/spec/initContainers", value: []}]) +
        (has(object.spec.volumes) ? [] : [JSONPatch{op: "add", path: "/spec/volumes", value: []}]) +
        [JSONPatch{op: "add", path: "/spec/initContainers/0", value: variables.sidecar},
         JSONPatch{op: "add", path: "/spec/initContainers/0/env", value: variables.sidecarEnvironment},
         JSONPatch{op: "add", path: "/spec/volumes/-", value: variables.token}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata:
  name: proxy-operator-sidecar
  labels: {app.kubernetes.io/part-of: proxy-operator}
spec:
  policyName: proxy-operator-sidecar
