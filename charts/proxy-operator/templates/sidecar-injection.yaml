{{- $values := .Values.sidecar | default dict }}
{{- $inject := dig "inject" "auto" $values | toString }}
{{- $version := eq $inject "true" | ternary "v1" "" }}
{{- range list "v1beta1" "v1" }}
{{- if $.Capabilities.APIVersions.Has (printf "admissionregistration.k8s.io/%s/MutatingAdmissionPolicy" .) }}
{{- $version = . }}
{{- end }}
{{- end }}
{{- if and (include "proxy-operator.enabled" .) .Values.proxies.enabled $version (ne $inject "false") }}
{{- /* The pod's namespace is left out, because an entry such as .shop would also match that top-level domain. */}}
{{- $bypassed := list "localhost" "127.0.0.1" "::1" ".svc" ".cluster.local" "kubernetes.default" "$(KUBERNETES_SERVICE_HOST)" }}
{{- /* The SDKs of clouds send a pod's tokens to these hosts without encryption. */}}
{{- $bypassed = concat $bypassed (list "169.254.169.254" "169.254.170.2" "169.254.170.23" "fd00:ec2::254" "fd00:ec2::23" "metadata.google.internal") }}
# Adds the forwarder to new pods with the label crawl.example.com/connect. See docs/crawlers/sidecar.md.
apiVersion: admissionregistration.k8s.io/{{ $version }}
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
    {{- with .Values.namespaces }}
    namespaceSelector:
      matchExpressions:
      - {key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }}}
    {{- end }}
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
      [{{ concat $bypassed ($values.noProxy | default list) | join "," | toJson }},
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
      {{- include "proxy-operator.cel" (include "proxy-operator.sidecar" . | fromYaml) | nindent 6 }}
  - name: sidecarEnvironment
    expression: |-
      [dyn({"name": dyn("POD_NAME"), "valueFrom": dyn({"fieldRef": {"fieldPath": "metadata.name"}})}),
       dyn({"name": "PX_POOL", "value": string(object.metadata.labels["crawl.example.com/connect"])})] +
      ["selector", "session", "site"].filter(key, ("crawl.example.com/" + key) in variables.annotations)
        .map(key, dyn({"name": "PX_" + key.upperAscii(), "value": string(variables.annotations["crawl.example.com/" + key])}))
  - name: token
    expression: |-
      {{- include "proxy-operator.cel" (include "proxy-operator.sidecarToken" . | fromYaml) | nindent 6 }}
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
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicyBinding
metadata:
  name: proxy-operator-sidecar
  labels: {app.kubernetes.io/part-of: proxy-operator}
spec:
  policyName: proxy-operator-sidecar
{{- end }}
