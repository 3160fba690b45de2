{{- range $role, $port := dict "prefill" 8010 "decode" 8020 }}
{{- $self := list $ $role }}
{{- $values := get $.Values $role }}
{{- $prefill := eq $role "prefill" }}
{{- $stores := and $prefill $.Values.store.enabled }}
{{- $connector := dict "kv_connector" "MooncakeConnector" "kv_role" (ternary "kv_producer" "kv_consumer" $prefill) }}
{{- if $stores }}
{{- $both := list $connector (dict "kv_connector" "MooncakeStoreConnector" "kv_role" "kv_both") }}
{{- $connector = dict "kv_connector" "MultiConnector" "kv_role" "kv_producer" "kv_connector_extra_config" (dict "connectors" $both) }}
{{- end }}
{{- $resources := deepCopy $values.resources }}
{{- if $.Values.rdma.enabled }}
{{- $resources = merge $resources (dict "limits" (dict $.Values.rdma.resource 1)) }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
spec:
  replicas: {{ $values.replicas }}
  {{- include "serry.pod" $self | nindent 2 }}
      containers:
        - name: {{ $role }}
          image: {{ $.Values.engine.image | quote }}
          imagePullPolicy: {{ $.Values.imagePullPolicy }}
          command: [vllm, serve]
          args:
            - {{ $.Values.engine.model | quote }}
            - --host=0.0.0.0
            - --port={{ $port }}
            - {{ printf "--kv-transfer-config=%s" (toJson $connector) | quote }}
            {{- if $stores }}
            # With statistics, vLLM 0.32 crashes when MultiConnector has a MooncakeConnector.
            - --disable-log-stats
            {{- end }}
            {{- if $prefill }}
            - '--kv-events-config={"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5557","replay_endpoint":"tcp://*:5657"}'
            {{- end }}
            {{- range concat $.Values.engine.args $values.args }}
            - {{ include "serry.argument" . }}
            {{- end }}
          env:
            - {name: VLLM_HOST_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            {{- include "serry.secret" (list $ "SERRY_SECRET" "secret") | nindent 12 }}
            {{- if $stores }}
            - {name: MOONCAKE_CONFIG_PATH, value: /etc/serry/mooncake.json}
            - {name: PYTHONHASHSEED, value: "0"}
            {{- end }}
            {{- range $.Values.engine.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: http, containerPort: {{ $port }}}
            {{- if $prefill }}
            - {name: bootstrap, containerPort: 8998}
            - {name: kv-events, containerPort: 5557}
            - {name: kv-replay, containerPort: 5657}
            {{- end }}
          {{- include "serry.probes" (list "/health" "/health" $.Values.engine.startupSeconds) | nindent 10 }}
          # The proxy stops routing to a pod that is being deleted. This gives its requests time to finish.
          lifecycle: {preStop: {sleep: {seconds: 30}}}
          resources: {{ toJson $resources }}
          securityContext:
            {{- include "serry.security" $self | nindent 12 }}
          volumeMounts:
            - {name: shm, mountPath: /dev/shm}
            {{- if $stores }}
            - {name: store, mountPath: /etc/serry, readOnly: true}
            {{- end }}
      volumes:
        - {name: shm, emptyDir: {medium: Memory}}
        {{- if $stores }}
        - {name: store, configMap: {name: {{ include "serry.name" $ }}-store}}
        {{- end }}
{{- end }}
