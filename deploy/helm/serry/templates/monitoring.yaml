{{- if .Values.monitoring.serviceMonitor }}
{{- range concat (without (include "serry.engines" . | fromJsonArray) "moe") (empty (include "serry.store" .) | ternary list (list "store")) }}
---
# This Service only lets Prometheus find the pods.
apiVersion: v1
kind: Service
metadata:
  {{- /* A LeaderWorkerSet makes a Service with its own name. */}}
  name: {{ include "serry.name" $ }}-{{ . }}{{ if gt (int (get $.Values .).nodes) 1 }}-metrics{{ end }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "serry.labels" (list $ .) | nindent 4 }}
spec:
  clusterIP: None
  selector:
    {{- include "serry.labels" (list $ .) | nindent 4 }}
  ports:
    - {name: http, port: 80, targetPort: http}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "serry.metadata" (list . "metrics") | nindent 2 }}
    {{- with .Values.monitoring.labels }}{{ include "serry.strings" . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: serry
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  endpoints:
    - {port: http, path: /metrics, interval: 15s}
    {{- with .Values.proxy.tlsSecret }}
    {{- $name := printf "%s-proxy.%s.svc" (include "serry.name" $) $.Release.Namespace }}
    {{- $tls := $.Values.monitoring.tlsConfig | default (dict "serverName" $name "ca" (dict "secret" (dict "name" . "key" "tls.crt"))) }}
    - {port: https, path: /metrics, interval: 15s, scheme: https, tlsConfig: {{ toJson $tls }}}
    {{- end }}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "serry.metadata" (list . "alerts") | nindent 2 }}
    {{- with .Values.monitoring.labels }}{{ include "serry.strings" . | nindent 4 }}{{ end }}
spec:
  {{- $spec := .Files.Get "alerts.yaml" | replace "RELEASE" "job=~\"SERVICE-(proxy|moe|master)\"" }}
  {{- $spec = replace "SERVERS" "job=~\"SERVICE-(proxy|moe|master|store)\"" $spec }}
  {{- $spec = replace "{job=" (printf "{namespace=%q, job=" .Release.Namespace) $spec }}
  {{- $spec = replace "SERVICE" (include "serry.name" .) $spec | fromYaml }}
  {{- $rules := list }}
  {{- range (first $spec.groups).rules }}
  {{- if or (include "serry.store" $) (not (hasPrefix "SerryStore" .alert)) }}{{ $rules = append $rules . }}{{ end }}
  {{- end }}
  {{- $_ := set (first $spec.groups) "rules" $rules }}
  {{- toYaml $spec | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "serry.metadata" (list . "dashboard") | nindent 2 }}
    grafana_dashboard: "1"
data:
  serry-serving.json: {{ .Files.Get "dashboards/serving.json" | toJson }}
{{- end }}
