# The chart's defaults before it had networkPolicy, encrypt and the same settings for all roles. --reuse-values keeps such values.
image: serry:latest
imagePullPolicy: IfNotPresent
imagePullSecrets: []
existingSecret: ""
drainSeconds: 300
disruptionBudgets: true
existing:
  router: ""
  selector: ""
  prefillSelector: ""
engine:
  image: serry-vllm:latest
  model: ibm-granite/granite-3.1-1b-a400m-instruct
  args: []
  env: []
  volumes: []
  volumeMounts: []
  keySecret: ""
  startupSeconds: 1800
  securityContext: {}
prefill:
  replicas: 2
  nodes: 1
  maxSurge: 0
  statistics: true
  args: []
  resources:
    limits:
      nvidia.com/gpu: 1
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podAnnotations: {}
decode:
  replicas: 1
  nodes: 1
  maxSurge: 0
  args: []
  resources:
    limits:
      nvidia.com/gpu: 1
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podAnnotations: {}
faultTolerant:
  enabled: false
  image: serry-vllm-cpu:latest
  nodes: 1
  ranks: 3
  expertReplicas: 2
  maxSurge: 1
  args: []
  resources:
    requests:
      cpu: "6"
    limits:
      memory: 24Gi
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podAnnotations: {}
proxy:
  replicas: null
  moveStreams: true
  tlsSecret: ""
  apiKeysSecret: ""
  ttft: ""
  tbt: ""
  args: []
  env: []
  volumes: []
  volumeMounts: []
  serviceType: ClusterIP
  serviceAnnotations: {}
  resources:
    requests:
      cpu: "1"
      memory: 512Mi
    limits:
      memory: 4Gi
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podAnnotations: {}
store:
  enabled: true
  decodeCache: false
  replicas: 2
  memoryGiB: 16
  bytesPerToken: 49152
  diskGiB: 0
  storageClassName: ""
  maxSurge: 1
  graceSeconds: 0
  resources: {}
  volumes: []
  volumeMounts: []
  args: []
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podAnnotations: {}
master:
  storage: 1Gi
  storageClassName: ""
  args: []
  resources:
    requests:
      cpu: 500m
      memory: 1Gi
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podAnnotations: {}
rdma:
  enabled: false
  resource: rdma/hca_shared_devices_a
  hostNetwork: false
monitoring:
  serviceMonitor: false
  alerts: false
  dashboard: false
  tlsConfig: {}
  labels: {}
