{{/* The prefix of all names. It leaves room for a role and for a StatefulSet's suffixes. */}}
{{- define "serry.name" -}}
{{- printf "serry-%s" (trimPrefix "serry-" .Release.Name) | replace "." "-" | trimSuffix "-serry" | trunc 42 | trimSuffix "-" -}}
{{- end }}

{{/* The following take the root context. With helm upgrade --reuse-values, values that are newer than the release are missing. */}}
{{- define "serry.drain" -}}
{{- .Values.drainSeconds | default 300 | int -}}
{{- end }}

{{/* The seconds that a stopping proxy gives its requests: its --grace, or else drainSeconds, or else its --timeout. */}}
{{- define "serry.proxyGrace" -}}
{{- $given := dict }}
{{- $previous := "" }}
{{- range .Values.proxy.args }}
{{- $argument := toString . }}
{{- if has $previous (list "--grace" "--timeout") }}{{ $argument = printf "%s=%s" $previous $argument }}{{ end }}
{{- $parts := splitn "=" 2 $argument }}
{{- if contains "=" $argument }}{{ $_ := set $given $parts._0 $parts._1 }}{{ end }}
{{- $previous = $argument }}
{{- end }}
{{- $drain := and .Values.drainSeconds (printf "%ss" (include "serry.drain" .)) }}
{{- $grace := coalesce (get $given "--grace") $drain (get $given "--timeout") "30m" }}
{{- /* Helm parses durations only as changes of a date. A part of a second counts as a whole one. */}}
{{- $start := toDate "2006" "2000" }}
{{- $end := $start | mustDateModify $grace | mustDateModify "999ms" }}
{{- sub (unixEpoch $end) (unixEpoch $start) -}}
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

{{/* The name of the Secret with the keys secret and admin-token. */}}
{{- define "serry.secretName" -}}
{{- .Values.existingSecret | default (printf "%s-keys" (include "serry.name" .)) -}}
{{- end }}

{{/* The following take a list of the root context and a role. */}}

{{/* Not empty if the role runs an engine, and not one of serry's own servers. */}}
{{- define "serry.isEngine" -}}
{{- if not (has (last .) (list "proxy" "master" "store" "handover")) }}yes{{ end }}
{{- end }}

{{/*
The values that all roles take, as an object in JSON that has all five keys. For an engine and for the handover, the role's values
are laid over those of engine.
*/}}
{{- define "serry.settings" -}}
{{- $values := (first .).Values }}
{{- $role := get $values (include "serry.key" .) }}
{{- $base := has (last .) (list "proxy" "master" "store") | ternary dict $values.engine }}
{{- $all := dict }}
{{- range $key := list "podLabels" "securityContext" }}
{{- $fields := dict }}
{{- range list $base $role }}
{{- range $field, $value := get . $key | default dict }}{{ $_ := set $fields $field $value }}{{ end }}
{{- end }}
{{- $_ := set $all $key $fields }}
{{- end }}
{{- range $key, $identity := dict "env" "name" "volumes" "name" "volumeMounts" "mountPath" }}
{{- $_ := set $all $key (include "serry.overlay" (list $identity (get $base $key) (get $role $key)) | fromJsonArray) }}
{{- end }}
{{- toJson $all }}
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
    {{- $labels := (include "serry.settings" . | fromJson).podLabels }}
    {{- range $key := append (include "serry.labels" . | fromYaml | keys) "serry-group" }}
    {{- if hasKey $labels $key }}{{ fail (printf "podLabels: the chart's selectors need the label %s, so it cannot be set" $key) }}{{ end }}
    {{- end }}
    {{- /* A sidecar that a label or an annotation adds would keep the handover's Job from ending. */}}
    {{- if eq (last .) "handover" }}{{ $labels = omit $labels "sidecar.istio.io/inject" }}{{ end }}
    {{- with $labels }}{{ include "serry.strings" . | nindent 4 }}{{ end }}
  {{- with and (ne (last .) "handover") $role.podAnnotations }}
  annotations:
    {{- include "serry.strings" . | nindent 4 }}
  {{- end }}
spec:
  automountServiceAccountToken: {{ and (has (last .) (list "proxy" "handover")) (not ($values.existing).router) }}
  enableServiceLinks: false
  {{- with include "serry.fsGroup" . }}
  securityContext: {fsGroup: {{ . }}, fsGroupChangePolicy: OnRootMismatch}
  {{- end }}
  {{- $drain := include "serry.drain" (first .) }}
  {{- $graces := dict "prefill" $drain "decode" $drain "store" (include "serry.storeGrace" (first .)) }}
  {{- $_ := set $graces "proxy" (include "serry.proxyGrace" (first .)) }}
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

{{/* Kubernetes makes an added capability effective only for user 0. */}}
{{- define "serry.security" -}}
{{- $ours := not (include "serry.isEngine" .) }}
{{- $settings := include "serry.settings" . | fromJson }}
{{- $context := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" $ours "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- $_ := set $context "capabilities" (dict "drop" (list "ALL")) }}
{{- /* Only root looks for a volume below /root. */}}
{{- $inRoot := false }}
{{- range $settings.volumeMounts }}{{ $inRoot = or $inRoot (hasPrefix "/root/" (print .mountPath "/")) }}{{ end }}
{{- if include "serry.rdma" . }}
{{- $_ = set $context.capabilities "add" (list "IPC_LOCK") }}
{{- $_ = set $context "runAsUser" 0 }}
{{- else if and (or $ours (not $inRoot)) (not (first .).Values.assignedUser) }}
{{- $_ = set $context "runAsUser" 65532 }}
{{- end }}
{{- /* The handover has a token for the API, so it gets the ranks' ids unless they are root's, and none of their privileges. */}}
{{- $fields := $settings.securityContext }}
{{- if eq (last .) "handover" }}
{{- $fields = empty $fields.runAsUser | ternary dict (pick $fields "runAsUser" "runAsGroup") }}
{{- end }}
{{- range $field, $value := $fields }}
{{- $_ = set $context $field $value }}
{{- end }}
{{- $assigned := and (first .).Values.assignedUser (not (hasKey $context "runAsUser")) }}
{{- if and (or $context.runAsUser $assigned) (not (hasKey $context "runAsNonRoot")) }}
{{- $_ = set $context "runAsNonRoot" true }}
{{- end }}
{{- toYaml $context }}
{{- end }}

{{/*
The group that owns a pod's volumes, or nothing. For the master and the store it follows the user, so that Kubernetes gives a new user
access to the files of the former one. The volumes of an engine with a user of its own keep their owners.
*/}}
{{- define "serry.fsGroup" -}}
{{- $user := (include "serry.security" . | fromYaml).runAsUser }}
{{- if and (has (last .) (list "master" "store")) (not (kindIs "invalid" $user)) }}
{{- int $user | default 65532 }}
{{- else if and (include "serry.isEngine" .) (eq (int $user) 65532) }}65532
{{- end }}
{{- end }}

{{/*
The end of a pod: its container's security context, variables and mounts, and then its volumes. It takes a dict. self is the list of the
root context and the role. env, volumeMounts and volumes are optional, and have what only this role needs.
*/}}
{{- define "serry.container" -}}
{{- $root := first .self }}
{{- $role := last .self }}
{{- $settings := include "serry.settings" .self | fromJson }}
{{- $security := include "serry.security" .self | fromYaml }}
{{- $secret := include "serry.secretName" $root }}
{{- $env := .env | default list }}
{{- $mounts := .volumeMounts | default list }}
{{- $volumes := .volumes | default list }}
{{- $fromSecrets := dict }}
{{- if include "serry.isEngine" .self }}
{{- $env = append $env (include "serry.field" (list "VLLM_HOST_IP" "status.podIP") | fromYaml) }}
{{- /* The image knows neither the chart's user nor an assigned one, so that user gets a name and a home here. */}}
{{- if or (eq (int $security.runAsUser) 65532) (and $root.Values.assignedUser (not (hasKey $security "runAsUser"))) }}
{{- $env = concat $env (list (dict "name" "HOME" "value" "/tmp") (dict "name" "USER" "value" "serry")) }}
{{- end }}
{{- with $root.Values.engine.keySecret }}{{ $_ := set $fromSecrets "VLLM_API_KEY" (dict "name" . "key" "api-key") }}{{ end }}
{{- $mounts = prepend $mounts (dict "name" "shm" "mountPath" "/dev/shm") }}
{{- $volumes = prepend $volumes (dict "name" "shm" "emptyDir" (dict "medium" "Memory")) }}
{{- end }}
{{- if has $role (list "proxy" "master") }}
{{- $_ := set $fromSecrets "SERRY_ADMIN_TOKEN" (dict "name" $secret "key" "admin-token") }}
{{- end }}
{{- if ne $role "proxy" }}
{{- /* Older images know only the variable. The file would win over a user's own SERRY_SECRET, so such a pod gets no file. */}}
{{- $_ := set $fromSecrets "SERRY_SECRET" (dict "name" $secret "key" "secret") }}
{{- $overridden := false }}
{{- range $settings.env }}{{ $overridden = or $overridden (eq .name "SERRY_SECRET") }}{{ end }}
{{- if not $overridden }}
{{- range concat $settings.volumes $settings.volumeMounts }}
{{- if or (eq .name "serry-chart-secret") (hasPrefix "/serry-chart-secret/" (print .mountPath "/")) }}
{{- fail "the volume serry-chart-secret and the path /serry-chart-secret are reserved for the chart's secret" }}
{{- end }}
{{- end }}
{{- /* Kubernetes does not update a subPath. items hides the admin token, and the mode 0444 suits any user. */}}
{{- $source := dict "secretName" $secret "items" (list (dict "key" "secret" "path" "secret")) "defaultMode" 292 }}
{{- $volumes = append $volumes (dict "name" "serry-chart-secret" "secret" $source) }}
{{- $mounts = append $mounts (dict "name" "serry-chart-secret" "mountPath" "/serry-chart-secret" "readOnly" true) }}
{{- $env = append $env (dict "name" "SERRY_SECRET_FILE" "value" "/serry-chart-secret/secret") }}
{{- end }}
{{- if $root.Values.encrypt }}{{ $env = append $env (dict "name" "SERRY_ENCRYPT" "value" "on") }}{{ end }}
{{- end }}
{{- range $name, $source := $fromSecrets }}
{{- $env = append $env (dict "name" $name "valueFrom" (dict "secretKeyRef" $source)) }}
{{- end }}
{{- $env = include "serry.overlay" (list "name" $env $settings.env) | fromJsonArray }}
{{- /* Kubernetes wants a string, also where YAML or --set has given a number. */}}
{{- range $env }}
{{- if not (or (kindIs "invalid" .value) (kindIs "string" .value)) }}{{ $_ := set . "value" (toJson .value) }}{{ end }}
{{- end }}
{{- $container := dict "securityContext" $security "env" $env "volumeMounts" (concat $mounts $settings.volumeMounts | default list) }}
{{- toYaml $container | indent 4 }}
{{ toYaml (dict "volumes" (concat $volumes $settings.volumes | default list)) }}
{{- end }}

{{/*
Joins two lists of objects, as a list in JSON. It takes the field that identifies an item, and the lists, which may be missing. An item of
the second list replaces one of the first, because server-side apply refuses duplicates.
*/}}
{{- define "serry.overlay" -}}
{{- $identity := first . }}
{{- $upper := last . | default list }}
{{- $replaced := list }}
{{- range $upper }}{{ $replaced = append $replaced (get . $identity) }}{{ end }}
{{- $kept := list }}
{{- range index . 1 | default list }}
{{- if not (has (get . $identity) $replaced) }}{{ $kept = append $kept . }}{{ end }}
{{- end }}
{{- concat $kept $upper | default list | toJson }}
{{- end }}

{{/* A variable with a field of the pod. It takes the variable and the field's path. */}}
{{- define "serry.field" -}}
{name: {{ first . }}, valueFrom: {fieldRef: {fieldPath: {{ last . | quote }}}}}
{{- end }}

{{/* A user's labels or annotations, one on each line. Kubernetes takes only strings as their values. */}}
{{- define "serry.strings" -}}
{{- $strings := dict }}
{{- range $key, $value := . }}{{ $_ := set $strings $key (kindIs "string" $value | ternary $value (toJson $value)) }}{{ end }}
{{- toYaml $strings }}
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
