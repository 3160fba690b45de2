{{- if (.Values.faultTolerant).enabled }}
{{- $self := list . "moe" }}
{{- $name := printf "%s-moe" (include "serry.name" .) }}
{{- $values := .Values.faultTolerant }}
{{- $resources := deepCopy ($values.resources | default dict) }}
{{- with ($resources.requests).cpu }}
{{- $resources = merge $resources (dict "limits" (dict "cpu" .)) }}
{{- end }}
{{- if lt (mul $values.nodes $values.ranks) (int $values.expertReplicas) }}
{{- fail "faultTolerant: nodes times ranks must be at least expertReplicas" }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
spec:
  replicas: {{ $values.nodes }}
  serviceName: {{ $name }}
  # No pod is ready before all have started.
  podManagementPolicy: Parallel
  # All ranks need the same model, flags and release, so several pods cannot be replaced one by one.
  updateStrategy: {type: {{ gt (int $values.nodes) 1 | ternary "OnDelete" "RollingUpdate" }}}
  {{- include "serry.pod" $self | nindent 2 }}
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
            - --ranks={{ $values.ranks }}
            - --replicas={{ $values.expertReplicas }}
            - --start-timeout={{ int .Values.engine.startupSeconds }}s
            {{- if gt (int $values.nodes) 1 }}
            - --nnodes={{ $values.nodes }}
            - --node-rank=$(POD_INDEX)
            - --rdzv={{ $name }}-0.{{ $name }}:29500
            {{- end }}
            {{- range concat .Values.engine.args $values.args }}
            - {{ include "serry.argument" . }}
            {{- end }}
          env:
            - {name: POD_INDEX, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
            {{- include "serry.engineEnv" . | nindent 12 }}
            {{- include "serry.items" .Values.engine.env | indent 12 }}
          ports:
            - {name: http, containerPort: 8000}
          # The command restarts its ranks itself, so a missing rank decides only readiness.
          {{- include "serry.probes" (list "/health" "/readyz" .Values.engine.startupSeconds "HTTP") | nindent 10 }}
          lifecycle: {preStop: {sleep: {seconds: 30}}}
          resources: {{ toJson $resources }}
          securityContext:
            {{- include "serry.security" $self | nindent 12 }}
          volumeMounts:
            - {name: shm, mountPath: /dev/shm}
            {{- include "serry.items" .Values.engine.volumeMounts | indent 12 }}
      volumes:
        - {name: shm, emptyDir: {medium: Memory}}
        {{- include "serry.items" .Values.engine.volumes | indent 8 }}
---
# It gives the first pod the name at which the others find the rendezvous, and lets Prometheus find the pods.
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
