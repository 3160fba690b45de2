{{- if .Values.monitoring.serviceMonitor }}
{{- range concat (list "prefill" "decode") (ternary (list "store") list .Values.store.enabled) }}
---
# This Service only lets Prometheus find the pods.
apiVersion: v1
kind: Service
metadata:
  {{- include "serry.metadata" (list $ .) | nindent 2 }}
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
    {{- range $key, $value := .Values.monitoring.labels }}
    {{ quote $key }}: {{ quote $value }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: serry
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  endpoints:
    - {port: http, path: /metrics, interval: 15s}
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
