{{- if not .Values.existingSecret }}
{{- $kept := (lookup "v1" "Secret" .Release.Namespace (printf "%s-keys" (include "serry.name" .))).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "serry.metadata" (list . "keys") | nindent 2 }}
data:
  {{- range list "secret" "admin-token" }}
  {{ . }}: {{ get $kept . | default (randAlphaNum 40 | b64enc) | quote }}
  {{- end }}
{{- end }}
