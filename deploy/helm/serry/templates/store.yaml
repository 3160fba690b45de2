{{- if include "serry.store" . }}
{{- $self := list . "store" }}
{{- $master := printf "%s-master:50051" (include "serry.name" .) }}
{{- $values := .Values.store }}
{{- $grace := include "serry.storeGrace" . }}
{{- /* An owner needs 400 bytes for each object in memory, and 500 for each on disk.
       The smallest usual object is a block of 16 tokens from one of 8 ranks. Sizes are in MiB. */}}
{{- $memory := mul $values.memoryGiB 1024 }}
{{- $disk := mul ($values.diskGiB | default 0) 1024 }}
{{- $records := div (add (mul 400 $memory) (mul 500 $disk)) (mul 2 $values.bytesPerToken) }}
{{- $pageTables := div $memory 512 }}
{{- $checksums := div $disk 16384 }}
{{- $limit := printf "%dMi" (add $memory 1024 $records $pageTables $checksums) }}
{{- $resources := merge (deepCopy ($values.resources | default dict)) (dict "limits" (dict "memory" $limit)) }}
{{- if .Values.rdma.enabled }}
{{- $resources = merge $resources (dict "limits" (dict .Values.rdma.resource 1)) }}
{{- end }}
{{- $mounts := list }}
{{- if $values.diskGiB }}
{{- $mounts = append $mounts (dict "name" "disk" "mountPath" "/var/lib/serry") }}
{{- end -}}
apiVersion: apps/v1
kind: {{ empty $values.diskGiB | ternary "Deployment" "StatefulSet" }}
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
spec:
  replicas: {{ .Values.store.replicas }}
  {{- if $values.diskGiB }}
  # A replacement needs the disk of its predecessor, so that one stops first, and leaves its objects there.
  serviceName: {{ include "serry.name" . }}-store
  volumeClaimTemplates:
    - metadata: {name: disk}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ int $values.diskGiB }}Gi}}
  {{- else }}
  strategy: {type: RollingUpdate, rollingUpdate: {{ include "serry.rolling" (hasKey $values "maxSurge" | ternary $values.maxSurge 1) }}}
  # A Deployment does not wait for a terminating pod. With this, one store has finished its drain before the next one stops.
  minReadySeconds: {{ $grace }}
  progressDeadlineSeconds: {{ add 600 $grace $grace }}
  {{- end }}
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
            - --grace={{ $grace }}s
            {{- if $values.diskGiB }}
            - --disk=/var/lib/serry/disk
            # A volume can be a directory on a larger file system.
            - --disk-size={{ div (mul $values.diskGiB 1024 9) 10 }}MiB
            {{- end }}
            {{- range .Values.store.args }}
            - {{ include "serry.argument" . }}
            {{- end }}
          ports:
            - {name: http, containerPort: 9300}
          # /healthz fails while the master is away. A restart would then lose the objects, so it decides only readiness.
          {{- include "serry.probes" (list "/metrics" "/healthz" 120 "HTTP") | nindent 10 }}
          resources: {{ toJson $resources }}
      {{- $env := list (include "serry.field" (list "POD_IP" "status.podIP") | fromYaml) }}
      {{- include "serry.container" (dict "self" $self "env" $env "volumeMounts" $mounts) | nindent 6 }}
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
