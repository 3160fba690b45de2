{{- if include "serry.store" . }}
{{- $self := list . "store" }}
{{- $master := printf "%s-master:50051" (include "serry.name" .) -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
spec:
  replicas: {{ .Values.store.replicas }}
  strategy: {type: RollingUpdate, rollingUpdate: {{ include "serry.rolling" 0 }}}
  {{- include "serry.pod" $self | nindent 2 }}
      containers:
        - name: store
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [serry, store, serve]
          args:
            - --master={{ $master }}
            - --listen=$(POD_IP)
            - --memory={{ int .Values.store.memoryGiB }}GiB
            - --metrics=0.0.0.0:9300
            - --timeout=60s
            {{- range .Values.store.args }}
            - {{ include "serry.argument" . }}
            {{- end }}
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            {{- include "serry.secret" (list . "SERRY_SECRET" "secret") | nindent 12 }}
          ports:
            - {name: http, containerPort: 9300}
          # /healthz fails while the master is away. A restart would then lose the objects, so it decides only readiness.
          {{- include "serry.probes" (list "/metrics" "/healthz" 120 "HTTP") | nindent 10 }}
          resources:
            limits:
              memory: {{ add1 .Values.store.memoryGiB }}Gi
              {{- if .Values.rdma.enabled }}
              {{ quote .Values.rdma.resource }}: 1
              {{- end }}
          securityContext:
            {{- include "serry.security" $self | nindent 12 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
data:
  mooncake.json: |
    {"mode": "standalone-store", "master_server_address": {{ quote $master }}, "metadata_server": "P2PHANDSHAKE",
     "protocol": {{ ternary "rdma" "tcp" .Values.rdma.enabled | quote }}, "device_name": "", "global_segment_size": 0, "local_buffer_size": "1GB"}
{{- end }}
