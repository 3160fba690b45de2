{{/*
An ingress rule. It takes a list of peers, and a port or 0 for all ports. Without peers it renders nothing, because a rule with an
empty list admits everyone.
*/}}
{{- define "serry.admit" -}}
{{- $peers := first . | default list | deepCopy }}
{{- range $peers }}
{{- range $selector := pick . "podSelector" "namespaceSelector" }}
{{- with $selector.matchLabels }}{{ $_ := set $selector "matchLabels" (include "serry.strings" . | fromYaml) }}{{ end }}
{{- end }}
{{- end }}
{{- if $peers }}
    - from: {{ toJson $peers }}
      {{- with last . }}
      ports: [{port: {{ . }}}]
      {{- end }}
{{- end }}
{{- end }}

{{- $values := .Values.networkPolicy | default dict }}
{{- if $values.enabled }}
{{- $release := dict "app.kubernetes.io/name" "serry" "app.kubernetes.io/instance" .Release.Name }}
{{- /* These ports serve the metrics. They are numbers, because some network plugins do not resolve a port's name. */}}
{{- $http := dict "proxy" 8000 "prefill" 8010 "decode" 8020 "moe" 8000 "master" 9003 "store" 9300 }}
{{- $roles := include "serry.engines" . | fromJsonArray }}
{{- if include "serry.store" . }}{{ $roles = concat $roles (list "master" "store") }}{{ end }}
{{- range $role := append $roles "proxy" }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "serry.metadata" (list $ $role) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{ toJson $release }}
    matchExpressions:
      - key: app.kubernetes.io/component
        operator: In
        values: [{{ $role }}{{ if has $role (list "prefill" "decode") }}, {{ $role }}-worker{{ end }}]
  policyTypes: [Ingress]
  ingress:
    {{- /* Transfers, stores and ranks listen on random ports, so the release's pods and the further peers reach all ports. */}}
    {{- include "serry.admit" (list (prepend ($values.peers | default list) (dict "podSelector" (dict "matchLabels" $release))) 0) }}
    {{- include "serry.admit" (list $values.scrapers (get $http $role)) }}
    {{- if and (eq $role "proxy") (kindIs "invalid" $values.clients) }}
    - ports: [{port: 8000}]
    {{- else if eq $role "proxy" }}
    {{- include "serry.admit" (list $values.clients 8000) }}
    {{- else if and (eq $role "master") $.Values.rdma.enabled $.Values.rdma.hostNetwork }}
    # The engines and the stores connect from their nodes' addresses, which no selector matches. This port demands the secret.
    - ports: [{port: 50051}]
    {{- end }}
{{- end }}
{{- end }}
