# The image of the proxy, the master and the store: the default target of deploy/Dockerfile.
image: serry:latest
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# A Secret with the keys secret (SERRY_SECRET) and admin-token (SERRY_ADMIN_TOKEN). If empty, the chart generates one.
existingSecret: ""

engine:
  # vLLM with serry in place of Mooncake: the target engine of deploy/Dockerfile.
  image: serry-vllm:latest
  model: ibm-granite/granite-3.1-1b-a400m-instruct
  args: []
  env: []
  # Time to download and load the model.
  startupSeconds: 1800

prefill:
  replicas: 2
  args: []
  resources:
    limits:
      nvidia.com/gpu: 1
  nodeSelector: {}
  tolerations: []

decode:
  replicas: 1
  args: []
  resources:
    limits:
      nvidia.com/gpu: 1
  nodeSelector: {}
  tolerations: []

proxy:
  # Each replica knows only the load that it has sent itself.
  replicas: 1
  # Objectives, such as 30s and 100ms. If empty, nothing is rejected.
  ttft: ""
  tbt: ""
  args: []
  serviceType: ClusterIP
  resources:
    requests:
      cpu: "1"
      memory: 512Mi
    limits:
      memory: 4Gi
  nodeSelector: {}
  tolerations: []

store:
  # Without the store and its master, prefixes are neither fetched nor replicated.
  enabled: true
  replicas: 2
  # What each replica contributes. Its pod requests 1 GiB more.
  memoryGiB: 16
  # The model's KV bytes per token, from which the proxy learns how many tokens the store holds.
  bytesPerToken: 49152
  args: []
  nodeSelector: {}
  tolerations: []

master:
  storage: 1Gi
  storageClassName: ""
  args: []
  resources:
    requests:
      cpu: 500m
      memory: 1Gi
  nodeSelector: {}
  tolerations: []

rdma:
  # Gives the engines and the store an RDMA device and the capability IPC_LOCK.
  enabled: false
  # The resource that the cluster's RDMA device plugin advertises.
  resource: rdma/hca_shared_devices_a
  # For RoCE where pods have no interface of their own on the RDMA network.
  hostNetwork: false

monitoring:
  # Needs the Prometheus operator.
  serviceMonitor: false
  # A ConfigMap that Grafana's sidecar loads.
  dashboard: false
  labels: {}
