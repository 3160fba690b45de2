{{- $self := list . "proxy" }}
{{- $name := printf "%s-proxy" (include "serry.name" .) }}
{{- $store := .Values.store }}
{{- $secrets := dict "tls" .Values.proxy.tlsSecret "clients" .Values.proxy.apiKeysSecret "engines" .Values.engine.keySecret -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
spec:
  replicas: {{ (include "serry.replicas" . | fromJson).proxy }}
  {{- include "serry.pod" $self | nindent 2 }}
      {{- if not (.Values.existing).router }}
      serviceAccountName: {{ $name }}
      {{- end }}
      containers:
        - name: proxy
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [serry, proxy]
          args:
            - --host=0.0.0.0
            - --port=8000
            - --json
            - --grace={{ include "serry.proxyGrace" . }}s
            {{- if hasKey .Values.proxy "moveStreams" | ternary .Values.proxy.moveStreams true }}
            - --move-unlisted
            {{- end }}
            {{- range include "serry.engines" . | fromJsonArray }}
            - --{{ replace "moe" "instance" . }}-selector=app.kubernetes.io/name=serry,app.kubernetes.io/instance={{ $.Release.Name }},app.kubernetes.io/component={{ . }}
            {{- end }}
            {{- with .Values.existing }}
            {{- $kind := empty .prefillSelector | ternary "instance-selector" "decode-selector" }}
            {{- range $flag, $value := dict "router" .router $kind .selector "prefill-selector" .prefillSelector }}
            {{- if $value }}
            - {{ printf "--%s=%s" $flag $value | quote }}
            {{- end }}
            {{- end }}
            {{- end }}
            {{- if $secrets.tls }}
            - --tls-cert=/run/secrets/serry/tls/tls.crt
            - --tls-key=/run/secrets/serry/tls/tls.key
            {{- end }}
            {{- if $secrets.clients }}
            - --api-key-file=/run/secrets/serry/clients/api-keys
            {{- end }}
            {{- if $secrets.engines }}
            - --engine-key-file=/run/secrets/serry/engines/api-key
            {{- end }}
            {{- if include "serry.store" . }}
            - --store-tokens={{ div (mul $store.replicas $store.memoryGiB 1073741824) $store.bytesPerToken }}
            {{- end }}
            {{- with .Values.proxy.ttft }}
            - --ttft={{ . }}
            {{- end }}
            {{- with .Values.proxy.tbt }}
            - --tbt={{ . }}
            {{- end }}
            {{- range .Values.proxy.args }}
            - {{ include "serry.argument" . }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8000}
          {{- include "serry.probes" (list "/health" "/readyz" 60 (empty $secrets.tls | ternary "HTTP" "HTTPS")) | nindent 10 }}
          # The Service goes on sending connections for a moment.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          resources: {{ toJson .Values.proxy.resources }}
      {{- /* Whole Secrets are mounted, because Kubernetes does not update a subPath. */}}
      {{- $mounts := list }}
      {{- $volumes := list }}
      {{- range $use, $secret := $secrets }}
      {{- if $secret }}
      {{- $mounts = append $mounts (dict "name" $use "mountPath" (printf "/run/secrets/serry/%s" $use) "readOnly" true) }}
      {{- $volumes = append $volumes (dict "name" $use "secret" (dict "secretName" $secret)) }}
      {{- end }}
      {{- end }}
      {{- include "serry.container" (dict "self" $self "volumeMounts" $mounts "volumes" $volumes) | nindent 6 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
  {{- with .Values.proxy.serviceAnnotations }}
  annotations:
    {{- include "serry.strings" . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.proxy.serviceType }}
  selector:
    {{- include "serry.labels" $self | nindent 4 }}
  ports:
    - {name: {{ empty $secrets.tls | ternary "http" "https" }}, port: 8000, targetPort: http}
{{- if not (.Values.existing).router }}
---
{{ include "serry.account" $self }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list]}
{{- end }}
