{{/* The prefix of all names. It leaves room for a role and for a StatefulSet's suffixes. */}}
{{- define "serry.name" -}}
{{- printf "serry-%s" (trimPrefix "serry-" .Release.Name) | replace "." "-" | trimSuffix "-serry" | trunc 42 | trimSuffix "-" -}}
{{- end }}

{{/* The following take the root context. With helm upgrade --reuse-values, values that are newer than the release are missing. */}}
{{- define "serry.drain" -}}
{{- .Values.drainSeconds | default 300 | int -}}
{{- end }}

{{/* Not empty if the chart deploys only proxies. */}}
{{- define "serry.existing" -}}
{{- with .Values.existing }}
{{- if and .router .selector }}{{ fail "existing: give a router or a selector, and not both" }}{{ end }}
{{- if and .prefillSelector (not .selector) }}{{ fail "existing.prefillSelector needs the decoders' labels in existing.selector" }}{{ end }}
{{- if or .router .selector }}
{{- if ($.Values.faultTolerant).enabled }}{{ fail "existing engines and faultTolerant.enabled exclude each other" }}{{ end }}yes
{{- end }}
{{- end }}
{{- end }}

{{/* Not empty if there is a store. */}}
{{- define "serry.store" -}}
{{- if and .Values.store.enabled (not (.Values.faultTolerant).enabled) (not (include "serry.existing" .)) }}yes{{ end }}
{{- end }}

{{/* The seconds that a store gets to move its objects: 30 to wait for space, and then a quarter of a GiB per second. */}}
{{- define "serry.storeGrace" -}}
{{- .Values.store.graceSeconds | default (mul 4 .Values.store.memoryGiB | add 30) | int -}}
{{- end }}

{{/* The roles of the engines, as a list in JSON. */}}
{{- define "serry.engines" -}}
{{- if include "serry.existing" . }}[]{{ else if (.Values.faultTolerant).enabled }}["moe"]{{ else }}["prefill", "decode"]{{ end }}
{{- end }}

{{/* The replicas of each role that can have several, as an object in JSON. */}}
{{- define "serry.replicas" -}}
{{- $usual := empty (include "serry.existing" .) | ternary 1 2 }}
{{- $all := dict "proxy" (kindIs "invalid" .Values.proxy.replicas | ternary $usual .Values.proxy.replicas) }}
{{- range include "serry.engines" . | fromJsonArray }}
{{- $values := get $.Values (include "serry.key" (list $ .)) }}
{{- $_ := set $all . (eq . "moe" | ternary $values.nodes $values.replicas) }}
{{- end }}
{{- if include "serry.store" . }}{{ $_ := set $all "store" .Values.store.replicas }}{{ end }}
{{- toJson $all }}
{{- end }}

{{/* Not empty if a volume is mounted below /root, where only that user looks for it. */}}
{{- define "serry.mountsInRoot" -}}
{{- range .Values.engine.volumeMounts }}{{ if hasPrefix "/root/" (print .mountPath "/") }}yes{{ end }}{{ end }}
{{- end }}

{{/* The following take a list of the root context and a role. */}}

{{/* The variables that all engines have. The image does not know the chart's user, so that user gets a name and a home here. */}}
{{- define "serry.engineEnv" -}}
{{- $security := include "serry.security" . | fromYaml }}
{{- with first . -}}
- {name: VLLM_HOST_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
{{- if eq (int $security.runAsUser) 65532 }}
{{- $defaults := dict "HOME" "/tmp" "USER" "serry" }}
{{- range .Values.engine.env }}{{ $_ := unset $defaults .name }}{{ end }}
{{- range $name, $value := $defaults }}
- {name: {{ $name }}, value: {{ $value }}}
{{- end }}
{{- end }}
{{ include "serry.secret" (list . "SERRY_SECRET" "secret") }}
{{- with .Values.engine.keySecret }}
- {name: VLLM_API_KEY, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: api-key}}}
{{- end }}
{{- end }}
{{- end }}

{{- define "serry.labels" -}}
app.kubernetes.io/name: serry
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Selects the pods of a role. For an engine that spans nodes, those are its leaders and its workers. */}}
{{- define "serry.peers" -}}
{{- $role := last . | trimSuffix "-worker" }}
{{- $labels := include "serry.labels" . | fromYaml }}
{{- if and (has $role (list "prefill" "decode")) (gt (int (get (first .).Values $role).nodes) 1) -}}
matchLabels: {{ unset $labels "app.kubernetes.io/component" | toJson }}
matchExpressions: [{key: app.kubernetes.io/component, operator: In, values: [{{ $role }}, {{ $role }}-worker]}]
{{- else -}}
matchLabels: {{ toJson $labels }}
{{- end }}
{{- end }}

{{- define "serry.metadata" -}}
name: {{ include "serry.name" (first .) }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  {{- include "serry.labels" . | nindent 2 }}
{{- end }}

{{/* A role's ServiceAccount, its RoleBinding, and its Role up to the rules. */}}
{{- define "serry.account" -}}
{{- $name := printf "%s-%s" (include "serry.name" (first .)) (last .) -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "serry.metadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "serry.metadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ (first .).Release.Namespace | quote }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "serry.metadata" . | nindent 2 }}
{{- end }}

{{/* Not empty if the role uses RDMA. */}}
{{- define "serry.rdma" -}}
{{- if and (first .).Values.rdma.enabled (has (include "serry.key" .) (list "prefill" "decode" "store")) }}yes{{ end }}
{{- end }}

{{/* The key of a role's values. The workers of an engine that spans nodes have those of their leader, and the handover those of the ranks. */}}
{{- define "serry.key" -}}
{{- last . | trimSuffix "-worker" | replace "handover" "moe" | replace "moe" "faultTolerant" -}}
{{- end }}

{{/* A workload's selector, and its pod up to the containers. */}}
{{- define "serry.pod" -}}
selector:
  matchLabels:
    {{- include "serry.labels" . | nindent 4 }}
template:
  {{- include "serry.template" . | nindent 2 }}
{{- end }}

{{- define "serry.template" -}}
{{- $values := (first .).Values }}
{{- $role := get $values (include "serry.key" .) -}}
metadata:
  labels:
    {{- include "serry.labels" . | nindent 4 }}
  {{- /* A sidecar that an annotation adds would keep the handover's Job from ending. */}}
  {{- with and (ne (last .) "handover") $role.podAnnotations }}
  annotations:
    {{- range $key, $value := . }}
    {{ quote $key }}: {{ include "serry.argument" $value }}
    {{- end }}
  {{- end }}
spec:
  automountServiceAccountToken: {{ and (has (last .) (list "proxy" "handover")) (not ($values.existing).router) }}
  enableServiceLinks: false
  {{- $user := (include "serry.security" . | fromYaml).runAsUser | int }}
  {{- if or (eq (last .) "store") (and (eq $user 65532) (not (has (last .) (list "proxy" "handover")))) }}
  securityContext: {fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch}
  {{- end }}
  {{- $drain := include "serry.drain" (first .) }}
  {{- $graces := dict "prefill" $drain "decode" $drain "proxy" $drain "store" (include "serry.storeGrace" (first .)) }}
  terminationGracePeriodSeconds: {{ get $graces (include "serry.key" .) | default 30 | add 60 }}
  {{- with $role.priorityClassName }}
  priorityClassName: {{ quote . }}
  {{- end }}
  imagePullSecrets: {{ toJson $values.imagePullSecrets }}
  nodeSelector: {{ toJson $role.nodeSelector }}
  tolerations: {{ toJson $role.tolerations }}
  {{- $affinity := eq (last .) "handover" | ternary dict ($role.affinity | default dict | deepCopy) }}
  {{- /* Replicas stand in for each other, so they should not fail with the same node. */}}
  {{- if not (or (has (last .) (list "master" "handover")) (hasKey $affinity "podAntiAffinity")) }}
  {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (include "serry.peers" . | fromYaml) }}
  {{- $terms := list (dict "weight" 100 "podAffinityTerm" $term) }}
  {{- $_ := set $affinity "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" $terms) }}
  {{- end }}
  {{- with $affinity }}
  affinity: {{ toJson . }}
  {{- end }}
  {{- if and (include "serry.rdma" .) $values.rdma.hostNetwork }}
  hostNetwork: true
  dnsPolicy: ClusterFirstWithHostNet
  {{- end }}
{{- end }}

{{/* How many pods a rolling update adds and stops. It takes maxSurge. Without spare GPUs or memory, an old pod must stop first. */}}
{{- define "serry.rolling" -}}
{maxSurge: {{ int . }}, maxUnavailable: {{ eq (int .) 0 | ternary 1 0 }}}
{{- end }}

{{/* The items of a list, one on each line. */}}
{{- define "serry.items" -}}
{{- range . }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* Kubernetes makes an added capability effective only for user 0. */}}
{{- define "serry.security" -}}
{{- $ours := has (last .) (list "proxy" "master" "store" "handover") }}
{{- $context := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" $ours "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- $_ := set $context "capabilities" (dict "drop" (list "ALL")) }}
{{- if include "serry.rdma" . }}
{{- $_ = set $context.capabilities "add" (list "IPC_LOCK") }}
{{- $_ = set $context "runAsUser" 0 }}
{{- else if or $ours (not (include "serry.mountsInRoot" (first .))) }}
{{- $_ = set $context "runAsUser" 65532 }}
{{- end }}
{{- if not $ours }}
{{- range $field, $value := (first .).Values.engine.securityContext }}
{{- $_ = set $context $field $value }}
{{- end }}
{{- end }}
{{- if and $context.runAsUser (not (hasKey $context "runAsNonRoot")) }}
{{- $_ = set $context "runAsNonRoot" true }}
{{- end }}
{{- toYaml $context }}
{{- end }}

{{/* A variable from the Secret. It takes the root context, the variable and the key. */}}
{{- define "serry.secret" -}}
- name: {{ index . 1 }}
  valueFrom:
    secretKeyRef:
      name: {{ (first .).Values.existingSecret | default (printf "%s-keys" (include "serry.name" (first .))) | quote }}
      key: {{ last . }}
{{- end }}

{{/* The probes on the port http. It takes the paths for liveness and readiness, the seconds for the start, and the scheme. */}}
{{- define "serry.probes" -}}
{{- $at := printf "port: http, scheme: %s" (last .) -}}
startupProbe: {httpGet: {path: {{ first . }}, {{ $at }}}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: {{ div (index . 2) 5 }}}
livenessProbe: {httpGet: {path: {{ first . }}, {{ $at }}}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {httpGet: {path: {{ index . 1 }}, {{ $at }}}, periodSeconds: 5, timeoutSeconds: 5}
{{- end }}

{{/* A user's argument as a string. YAML's numbers arrive as floats, which quote would print as 1e+06. */}}
{{- define "serry.argument" -}}
{{- kindIs "string" . | ternary . (toJson .) | quote -}}
{{- end }}
