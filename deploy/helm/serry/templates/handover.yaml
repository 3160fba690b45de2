{{- if (.Values.faultTolerant).enabled }}
{{- $self := list . "handover" }}
{{- $name := printf "%s-handover" (include "serry.name" .) }}
{{- $service := printf "%s-moe" (include "serry.name" .) }}
{{- $group := include "serry.group" . }}
{{- $values := .Values.faultTolerant }}
{{- $waits := hasKey $values "maxSurge" | ternary $values.maxSurge 1 | int }}
{{- $security := include "serry.security" $self }}
{{- $script := .Files.Get "handover.py" -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* A Job cannot be changed, so its name follows from all that it depends on. */}}
  {{- include "serry.metadata" (list . (printf "handover-%s" (print $group $waits $script $security .Chart.Version | sha256sum | trunc 5))) | nindent 2 }}
spec:
  # Until the Job has succeeded, the old group serves too. So it must outlast a long wait for room.
  backoffLimit: 1000
  template:
    {{- include "serry.template" $self | nindent 4 }}
      serviceAccountName: {{ $name }}
      restartPolicy: OnFailure
      containers:
        - name: handover
          image: {{ $values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [python3, -c, {{ toJson $script }}]
          args:
            - {{ $service }}
            - {{ $group }}
            - app.kubernetes.io/name=serry,app.kubernetes.io/instance={{ .Release.Name }},app.kubernetes.io/component=moe
            - {{ add 600 .Values.engine.startupSeconds | mul $waits | quote }}
          resources: {requests: {cpu: 10m}, limits: {memory: 128Mi}}
          securityContext:
            {{- $security | nindent 12 }}
---
{{ include "serry.account" $self }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], verbs: [list, delete]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $group }}], verbs: [get, patch]}
  - {apiGroups: [""], resources: [services], resourceNames: [{{ $service }}], verbs: [get]}
{{- end }}
