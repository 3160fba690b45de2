{{/* An engine's pod from its containers on. It takes the root context and prefill, decode, prefill-worker or decode-worker. */}}
{{- define "serry.engine" -}}
{{- $root := first . }}
{{- $engine := $root.Values.engine }}
{{- $role := include "serry.key" . }}
{{- $values := get $root.Values $role }}
{{- $worker := ne $role (last .) }}
{{- $prefill := eq $role "prefill" }}
{{- $port := ternary 8010 8020 $prefill }}
{{- $stores := and (or $prefill $root.Values.store.decodeCache) (include "serry.store" $root) }}
{{- $connector := dict "kv_connector" "MooncakeConnector" "kv_role" (ternary "kv_producer" "kv_consumer" $prefill) }}
{{- if $stores }}
{{- /* It has no cache_prefix, so that serry-vllm derives one from the model's configuration and weights. */}}
{{- $store := dict "kv_connector" "MooncakeStoreConnector" "kv_role" (ternary "kv_both" "kv_consumer" $prefill) }}
{{- $both := dict "connectors" (list $connector $store) }}
{{- $connector = dict "kv_connector" "MultiConnector" "kv_role" $connector.kv_role "kv_connector_extra_config" $both }}
{{- if not $prefill }}
{{- $_ := set $store "kv_connector_extra_config" (dict "save_decode_cache" true) }}
{{- $_ = set $connector "kv_load_failure_policy" "recompute" }}
{{- end }}
{{- end }}
{{- $resources := deepCopy $values.resources }}
{{- if $root.Values.rdma.enabled }}
{{- $resources = merge $resources (dict "limits" (dict $root.Values.rdma.resource 1)) }}
{{- end -}}
containers:
  - name: {{ last . }}
    image: {{ $engine.image | quote }}
    imagePullPolicy: {{ $root.Values.imagePullPolicy }}
    command: [vllm, serve]
    args:
      - {{ $engine.model | quote }}
      - --host=0.0.0.0
      - --port={{ $port }}
      - --shutdown-timeout={{ include "serry.drain" $root }}
      - {{ printf "--kv-transfer-config=%s" (toJson $connector) | quote }}
      {{- if and $stores $prefill (not $values.statistics) }}
      # With statistics, vLLM 0.32 crashes when MultiConnector has a MooncakeConnector, unless serry-vllm is active.
      - --disable-log-stats
      {{- end }}
      {{- if $prefill }}
      - '--kv-events-config={"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5557","replay_endpoint":"tcp://*:5657"}'
      {{- end }}
      {{- if gt (int $values.nodes) 1 }}
      - --nnodes={{ int $values.nodes }}
      - --node-rank=$(LWS_WORKER_INDEX)
      - --master-addr=$(LWS_LEADER_ADDRESS)
      {{- end }}
      {{- if $worker }}
      - --headless
      {{- end }}
      {{- range concat $engine.args $values.args }}
      - {{ include "serry.argument" . }}
      {{- end }}
    {{- if $worker }}
    # The leader needs its workers while it finishes its requests.
    lifecycle: {preStop: {sleep: {seconds: {{ add 30 (include "serry.drain" $root) }}}}}
    {{- else }}
    ports:
      - {name: http, containerPort: {{ $port }}}
      {{- if $prefill }}
      - {name: bootstrap, containerPort: 8998}
      - {name: kv-events, containerPort: 5557}
      - {name: kv-replay, containerPort: 5657}
      {{- end }}
    {{- include "serry.probes" (list "/health" "/health" $engine.startupSeconds "HTTP") | nindent 4 }}
    # The proxy stops routing to a pod that is being deleted. This lets the requests that it has routed reach the engine, and its streams move.
    lifecycle: {preStop: {sleep: {seconds: 30}}}
    {{- end }}
    resources: {{ toJson $resources }}
{{- $own := dict "self" . }}
{{- if $stores }}
{{- $config := dict "name" "MOONCAKE_CONFIG_PATH" "value" "/etc/serry/mooncake.json" }}
{{- $_ := set $own "env" (list $config (dict "name" "PYTHONHASHSEED" "value" "0")) }}
{{- $_ = set $own "volumeMounts" (list (dict "name" "store" "mountPath" "/etc/serry" "readOnly" true)) }}
{{- $_ = set $own "volumes" (list (dict "name" "store" "configMap" (dict "name" (printf "%s-store" (include "serry.name" $root))))) }}
{{- end }}
{{ include "serry.container" $own }}
{{- end }}

{{- range without (include "serry.engines" . | fromJsonArray) "moe" }}
{{- $self := list $ . }}
{{- $values := get $.Values . }}
---
{{- if gt (int $values.nodes) 1 }}
{{- $worker := list $ (printf "%s-worker" .) }}
apiVersion: leaderworkerset.x-k8s.io/v1
kind: LeaderWorkerSet
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
spec:
  replicas: {{ $values.replicas }}
  rolloutStrategy: {type: RollingUpdate, rollingUpdateConfiguration: {{ include "serry.rolling" $values.maxSurge }}}
  leaderWorkerTemplate:
    size: {{ int $values.nodes }}
    restartPolicy: RecreateGroupOnPodRestart
    leaderTemplate:
      {{- include "serry.template" $self | nindent 6 }}
        {{- include "serry.engine" $self | nindent 8 }}
    workerTemplate:
      {{- include "serry.template" $worker | nindent 6 }}
        {{- include "serry.engine" $worker | nindent 8 }}
{{- else }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
spec:
  replicas: {{ $values.replicas }}
  strategy: {type: RollingUpdate, rollingUpdate: {{ include "serry.rolling" $values.maxSurge }}}
  # An old pod drains, the image is pulled, and the new pod starts.
  progressDeadlineSeconds: {{ add (include "serry.drain" $) 600 $.Values.engine.startupSeconds }}
  {{- include "serry.pod" $self | nindent 2 }}
      {{- include "serry.engine" $self | nindent 6 }}
{{- end }}
{{- end }}
