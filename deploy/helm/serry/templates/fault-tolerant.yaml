{{/* The pod of the ranks. It takes the root context. */}}
{{- define "serry.ranks" -}}
{{- $self := list . "moe" }}
{{- $values := .Values.faultTolerant }}
{{- $resources := deepCopy ($values.resources | default dict) }}
{{- with ($resources.requests).cpu }}
{{- $resources = merge $resources (dict "limits" (dict "cpu" .)) }}
{{- end }}
{{- include "serry.template" $self }}
  containers:
    - name: moe
      image: {{ $values.image | quote }}
      imagePullPolicy: {{ .Values.imagePullPolicy }}
      command: [serry-vllm, serve]
      args:
        - {{ .Values.engine.model | quote }}
        - --host=0.0.0.0
        - --port=8000
        - --json
        - --proxy-inner=true
        - --ranks={{ $values.ranks }}
        - --replicas={{ $values.expertReplicas }}
        - --start-timeout={{ int .Values.engine.startupSeconds }}s
        {{- if gt (int $values.nodes) 1 }}
        - --nnodes={{ $values.nodes }}
        - --node-rank=$(POD_INDEX)
        - --rdzv=$(GROUP)-0.{{ include "serry.name" . }}-moe:29500
        {{- end }}
        {{- range concat .Values.engine.args $values.args }}
        - {{ include "serry.argument" . }}
        {{- end }}
      ports:
        - {name: http, containerPort: 8000}
      # The command restarts its ranks itself, so a missing rank decides only readiness.
      {{- include "serry.probes" (list "/health" "/readyz" .Values.engine.startupSeconds "HTTP") | nindent 6 }}
      lifecycle: {preStop: {sleep: {seconds: 30}}}
      resources: {{ toJson $resources }}
  {{- $group := include "serry.field" (list "GROUP" "metadata.labels['serry-group']") | fromYaml }}
  {{- $index := include "serry.field" (list "POD_INDEX" "metadata.labels['apps.kubernetes.io/pod-index']") | fromYaml }}
  {{- include "serry.container" (dict "self" $self "env" (list $group $index)) | nindent 2 }}
{{- end }}

{{/* The name of the ranks' StatefulSet. All ranks need the same model, flags and release, so any change makes a new group. */}}
{{- define "serry.group" -}}
{{- include "serry.name" . }}-moe-{{ include "serry.ranks" . | fromYaml | toJson | sha256sum | trunc 5 }}
{{- end }}

{{- if (.Values.faultTolerant).enabled }}
{{- $self := list . "moe" }}
{{- $values := .Values.faultTolerant }}
{{- if lt (mul $values.nodes $values.ranks) (max 2 $values.expertReplicas) }}
{{- fail "faultTolerant: nodes times ranks must be at least expertReplicas, and at least 2" }}
{{- end }}
{{- $group := include "serry.group" . }}
{{- $pod := include "serry.ranks" . | fromYaml }}
{{- $_ := set $pod.metadata.labels "serry-group" $group }}
{{- $labels := set (include "serry.labels" $self | fromYaml) "serry-group" $group }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $group }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ toJson $labels }}
spec:
  replicas: {{ $values.nodes }}
  serviceName: {{ include "serry.name" . }}-moe
  # No pod is ready before all have started.
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ toJson $labels }}}
  template:
    {{- toYaml $pod | nindent 4 }}
---
# It gives the first pod of each group the name at which the others find the rendezvous, and lets Prometheus find the pods.
apiVersion: v1
kind: Service
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "serry.labels" $self | nindent 4 }}
  ports:
    - {name: http, port: 8000, targetPort: http}
{{- end }}
