{{- if .Values.disruptionBudgets }}
{{- range $role, $replicas := include "serry.replicas" . | fromJson }}
{{- $self := list $ $role }}
{{- if gt (int $replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
spec:
  {{- if contains "matchExpressions" (include "serry.peers" $self) }}
  # The workers of a group that restarts are deleted with their StatefulSet, so maxUnavailable would not count them.
  minAvailable: {{ sub (mul $replicas (get $.Values $role).nodes) 1 }}
  {{- else }}
  maxUnavailable: 1
  {{- end }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    {{- include "serry.peers" $self | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
