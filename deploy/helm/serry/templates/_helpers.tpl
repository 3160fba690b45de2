{{/* The prefix of all names. It leaves room for a role and for a StatefulSet's suffixes. */}}
{{- define "serry.name" -}}
{{- printf "serry-%s" (trimPrefix "serry-" .Release.Name) | replace "." "-" | trimSuffix "-serry" | trunc 42 | trimSuffix "-" -}}
{{- end }}

{{/* The following take a list of the root context and a role. */}}
{{- define "serry.labels" -}}
app.kubernetes.io/name: serry
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "serry.metadata" -}}
name: {{ include "serry.name" (first .) }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  {{- include "serry.labels" . | nindent 2 }}
{{- end }}

{{/* Not empty if the role uses RDMA. */}}
{{- define "serry.rdma" -}}
{{- if and (first .).Values.rdma.enabled (has (last .) (list "prefill" "decode" "store")) }}yes{{ end }}
{{- end }}

{{/* A workload's selector, and its pod up to the containers. */}}
{{- define "serry.pod" -}}
{{- $values := (first .).Values }}
{{- $role := get $values (last .) -}}
selector:
  matchLabels:
    {{- include "serry.labels" . | nindent 4 }}
template:
  metadata:
    labels:
      {{- include "serry.labels" . | nindent 6 }}
  spec:
    automountServiceAccountToken: {{ eq (last .) "proxy" }}
    enableServiceLinks: false
    terminationGracePeriodSeconds: 60
    imagePullSecrets: {{ toJson $values.imagePullSecrets }}
    nodeSelector: {{ toJson $role.nodeSelector }}
    tolerations: {{ toJson $role.tolerations }}
    {{- if and (include "serry.rdma" .) $values.rdma.hostNetwork }}
    hostNetwork: true
    dnsPolicy: ClusterFirstWithHostNet
    {{- end }}
{{- end }}

{{/* Kubernetes makes an added capability effective only for user 0. The engines' images choose their own user. */}}
{{- define "serry.security" -}}
{{- $ours := not (has (last .) (list "prefill" "decode")) -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: {{ $ours }}
seccompProfile: {type: RuntimeDefault}
{{- if include "serry.rdma" . }}
capabilities: {drop: [ALL], add: [IPC_LOCK]}
runAsUser: 0
{{- else }}
capabilities: {drop: [ALL]}
{{- if $ours }}
runAsNonRoot: true
runAsUser: 65532
{{- end }}
{{- end }}
{{- end }}

{{/* A variable from the Secret. It takes the root context, the variable and the key. */}}
{{- define "serry.secret" -}}
- name: {{ index . 1 }}
  valueFrom:
    secretKeyRef:
      name: {{ (first .).Values.existingSecret | default (printf "%s-keys" (include "serry.name" (first .))) | quote }}
      key: {{ last . }}
{{- end }}

{{/* The probes of a path on the port http. It takes the paths for liveness and readiness, and the seconds for the start. */}}
{{- define "serry.probes" -}}
startupProbe: {httpGet: {path: {{ first . }}, port: http}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: {{ div (last .) 5 }}}
livenessProbe: {httpGet: {path: {{ first . }}, port: http}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {httpGet: {path: {{ index . 1 }}, port: http}, periodSeconds: 5, timeoutSeconds: 5}
{{- end }}

{{/* A user's argument as a string. YAML's numbers arrive as floats, which quote would print as 1e+06. */}}
{{- define "serry.argument" -}}
{{- kindIs "string" . | ternary . (toJson .) | quote -}}
{{- end }}
