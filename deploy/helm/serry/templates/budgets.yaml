{{- if .Values.disruptionBudgets }}
{{- range concat (list "proxy") (include "serry.engines" . | splitList " ") (empty (include "serry.store" .) | ternary list (list "store")) }}
{{- $self := list $ . }}
{{- $values := get $.Values (include "serry.key" $self) }}
{{- if gt (int (eq . "moe" | ternary $values.nodes $values.replicas)) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "serry.labels" $self | nindent 6 }}
{{- end }}
{{- end }}
{{- end }}
