{{- if include "serry.store" . }}
{{- $self := list . "master" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
spec:
  replicas: 1
  serviceName: {{ include "serry.name" . }}-master
  {{- include "serry.pod" $self | nindent 2 }}
      containers:
        - name: master
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [serry, master]
          args:
            - --listen=0.0.0.0:50051
            - --http=0.0.0.0:9003
            - --dir=/var/lib/serry/master
            {{- range .Values.master.args }}
            - {{ include "serry.argument" . }}
            {{- end }}
          ports:
            - {name: rpc, containerPort: 50051}
            - {name: http, containerPort: 9003}
          {{- include "serry.probes" (list "/health" "/health" 120 "HTTP") | nindent 10 }}
          resources: {{ toJson .Values.master.resources }}
      {{- $mounts := list (dict "name" "state" "mountPath" "/var/lib/serry") }}
      {{- include "serry.container" (dict "self" $self "volumeMounts" $mounts) | nindent 6 }}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.master.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ quote .Values.master.storage }}}}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "serry.metadata" $self | nindent 2 }}
spec:
  selector:
    {{- include "serry.labels" $self | nindent 4 }}
  ports:
    - {name: rpc, port: 50051, targetPort: rpc}
    - {name: http, port: 9003, targetPort: http}
{{- end }}
