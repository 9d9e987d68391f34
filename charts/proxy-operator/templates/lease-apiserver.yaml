{{- if and (include "proxy-operator.enabled" .) .Values.proxies.enabled }}
{{- $pod := dict "root" . "name" "lease-apiserver" "own" .Values.leaseApiserver }}
{{- $etcd := .Values.leaseApiserver.etcd }}
{{- $admission := .Values.leaseApiserver.admission | default dict }}
{{- if and (gt (int .Values.leaseApiserver.replicas) 1) (not $etcd.servers) }}
{{- fail "leaseApiserver.replicas: more than one replica needs leaseApiserver.etcd.servers" }}
{{- end }}
{{- range $etcd.servers }}
{{- if ne (hasPrefix "https://" .) (not (empty $etcd.secret)) }}
{{- fail "leaseApiserver.etcd.secret: servers with https:// need it, and those with http:// do not use it" }}
{{- end }}
{{- end }}
{{- $securePort := include "proxy-operator.securePort" . | int }}
{{- $healthPort := .Values.leaseApiserver.healthPort | default 8081 | int }}
{{- if eq $securePort $healthPort }}
{{- fail "leaseApiserver.securePort, leaseApiserver.healthPort: choose two different ports" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: lease-apiserver
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "lease-apiserver" | nindent 4 }}
spec:
  replicas: {{ .Values.leaseApiserver.replicas }}
  {{- if not $etcd.servers }}
  # Only one process can use the volume.
  strategy: {type: Recreate}
  {{- else }}
  strategy:
    type: RollingUpdate
    {{- if .Values.leaseApiserver.hostNetwork }}
    # A new pod may need the ports of an old one.
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
    {{- else }}
    # These are the defaults. On the way back to the volume they must go, and Helm removes only what it has set.
    rollingUpdate: {maxSurge: 25%, maxUnavailable: 25%}
    {{- end }}
  {{- end }}
  selector:
    matchLabels:
      app.kubernetes.io/name: lease-apiserver
  template:
    metadata:
      {{- include "proxy-operator.podMetadata" $pod | nindent 6 }}
    spec:
      serviceAccountName: lease-apiserver
      {{- if .Values.leaseApiserver.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- include "proxy-operator.podSettings" $pod | trim | nindent 6 }}
      {{- include "proxy-operator.spread" $pod | nindent 6 }}
      # Longer than --shutdown-delay-duration and --shutdown-grace together.
      terminationGracePeriodSeconds: 45
      containers:
      - name: lease-apiserver
        {{- include "proxy-operator.image" . | nindent 8 }}
        command: [lease-apiserver]
        args:
        - --secure-port={{ $securePort }}
        - --admin-address=[::]:{{ $healthPort }}
        {{- if .Values.certManager.enabled }}
        - --tls-cert-file=/etc/lease-apiserver/tls/tls.crt
        - --tls-private-key-file=/etc/lease-apiserver/tls/tls.key
        {{- else }}
        - --cert-dir=/dev/shm
        {{- end }}
        {{- if $etcd.servers }}
        - --store=etcd
        - --etcd-servers={{ join "," $etcd.servers }}
        {{- if $etcd.secret }}
        - --etcd-cafile=/etc/lease-apiserver/etcd/ca.crt
        - --etcd-certfile=/etc/lease-apiserver/etcd/tls.crt
        - --etcd-keyfile=/etc/lease-apiserver/etcd/tls.key
        {{- end }}
        # Clients use other replicas before this one stops.
        - --shutdown-delay-duration=10s
        {{- else }}
        - --store=redb:///var/lib/lease-apiserver/leases.redb
        {{- end }}
        {{- with .Values.namespaces }}
        - --namespaces={{ join "," . }}
        {{- end }}
        {{- with .Values.leaseApiserver.cooldown }}
        - --lease-cooldown={{ . }}
        {{- end }}
        {{- if $admission.enforce }}
        - --enforce-admission
        {{- end }}
        {{- range .Values.leaseApiserver.extraArgs }}
        - {{ . | quote }}
        {{- end }}
        {{- with .Values.leaseApiserver.extraEnv }}
        env:
        {{- toYaml . | nindent 8 }}
        {{- end }}
        ports:
        - {name: https, containerPort: {{ $securePort }}}
        - {name: health, containerPort: {{ $healthPort }}}
        {{- include "proxy-operator.probes" $pod | trim | nindent 8 }}
        resources:
          {{- toYaml .Values.leaseApiserver.resources | nindent 10 }}
        {{- include "proxy-operator.containerSettings" $pod | nindent 8 }}
        {{- $hasVolumes := or .Values.certManager.enabled (not $etcd.servers) $etcd.secret }}
        {{- if or $hasVolumes .Values.leaseApiserver.extraVolumeMounts }}
        volumeMounts:
        {{- end }}
        {{- if .Values.certManager.enabled }}
        - {name: tls, mountPath: /etc/lease-apiserver/tls, readOnly: true}
        {{- end }}
        {{- if not $etcd.servers }}
        - {name: leases, mountPath: /var/lib/lease-apiserver}
        {{- else if $etcd.secret }}
        - {name: etcd, mountPath: /etc/lease-apiserver/etcd, readOnly: true}
        {{- end }}
        {{- with .Values.leaseApiserver.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- if or $hasVolumes .Values.leaseApiserver.extraVolumes }}
      volumes:
      {{- end }}
      {{- if .Values.certManager.enabled }}
      - name: tls
        secret: {secretName: lease-apiserver-tls}
      {{- end }}
      {{- if not $etcd.servers }}
      - name: leases
        persistentVolumeClaim: {claimName: lease-apiserver}
      {{- else if $etcd.secret }}
      - name: etcd
        secret: {secretName: {{ $etcd.secret }}}
      {{- end }}
      {{- with .Values.leaseApiserver.extraVolumes }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
{{- /* An upgrade that switches to etcd would delete a claim that lacks Helm's annotation, so the claim stays until it has it. */}}
{{- $isUnprotected := false }}
{{- if and $etcd.servers .Release.IsUpgrade }}
{{- $annotations := lookup "v1" "PersistentVolumeClaim" .Release.Namespace "lease-apiserver" | dig "metadata" "annotations" dict }}
{{- $isOurs := eq (get $annotations "meta.helm.sh/release-name") .Release.Name }}
{{- $isUnprotected = and $isOurs (not (hasKey $annotations "helm.sh/resource-policy")) }}
{{- end }}
{{- if or (not $etcd.servers) $isUnprotected }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: lease-apiserver
  namespace: {{ .Release.Namespace }}
  # The store outlives the installation, and the next one uses it again.
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  labels:
    {{- include "proxy-operator.labels" "lease-apiserver" | nindent 4 }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.leaseApiserver.volume.storageClassName }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.leaseApiserver.volume.size }}
{{- end }}
{{- if gt (int .Values.leaseApiserver.replicas) 1 }}
---
{{ include "proxy-operator.disruptionBudget" $pod }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: lease-apiserver
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "lease-apiserver" | nindent 4 }}
spec:
  selector:
    app.kubernetes.io/name: lease-apiserver
  ports:
  - {name: https, port: 443, targetPort: https}
---
# Makes kube-apiserver forward requests for leases.
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata:
  name: v1alpha1.leases.crawl.example.com
  labels:
    {{- include "proxy-operator.labels" "lease-apiserver" | nindent 4 }}
  {{- if .Values.certManager.enabled }}
  annotations:
    cert-manager.io/inject-ca-from: {{ .Release.Namespace }}/lease-apiserver
  {{- end }}
spec:
  group: leases.crawl.example.com
  version: v1alpha1
  groupPriorityMinimum: 1000
  versionPriority: 15
  service:
    name: lease-apiserver
    namespace: {{ .Release.Namespace }}
    port: 443
  {{- if not .Values.certManager.enabled }}
  # lease-apiserver sets caBundle.
  {{- end }}
{{- if .Values.certManager.enabled }}
---
# An authority that lives longer than the serving certificate. kube-apiserver trusts it, so a new serving certificate is
# accepted at once.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: lease-apiserver-ca
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "lease-apiserver" | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: lease-apiserver-ca
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "lease-apiserver" | nindent 4 }}
spec:
  secretName: lease-apiserver-ca
  commonName: lease-apiserver-ca
  isCA: true
  duration: 87600h
  issuerRef: {name: lease-apiserver-ca}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: lease-apiserver
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "lease-apiserver" | nindent 4 }}
spec:
  ca: {secretName: lease-apiserver-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: lease-apiserver
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "proxy-operator.labels" "lease-apiserver" | nindent 4 }}
spec:
  secretName: lease-apiserver-tls
  dnsNames: [lease-apiserver.{{ .Release.Namespace }}.svc]
  issuerRef: {name: lease-apiserver}
{{- end }}
{{- end }}
