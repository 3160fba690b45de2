# The image of the proxy, the master and the store: the default target of deploy/Dockerfile.
image: serry:latest
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# A Secret with the keys secret (SERRY_SECRET_FILE and SERRY_SECRET) and admin-token (SERRY_ADMIN_TOKEN). If empty, the chart generates one.
existingSecret: ""
# Sets SERRY_ENCRYPT=on in the master, the stores and the engines. Each secret then needs 32 characters or more. A change restarts
# those pods, and old and new ones refuse each other meanwhile.
encrypt: false
# Leaves the pods' user and fsGroup to the cluster, as OpenShift demands. Otherwise they are 65532, unless securityContext has a user.
assignedUser: false

# It needs a network plugin that enforces policies. The three lists have a NetworkPolicy's peers: podSelector, namespaceSelector or ipBlock.
networkPolicy:
  # The engines, the master and the store then admit only the release's pods, scrapers and peers.
  enabled: true
  # Who reaches the proxy, besides those. null admits everyone, and an empty list nobody else.
  clients: null
  # Who reaches the ports with metrics. An engine serves its API on that port too, and the master lists the store's keys there.
  scrapers: []
  # Who reaches all ports, such as trainers that send weights, or other users of the store.
  peers: []

# How long the requests of a deleted proxy, prefiller or decoder may go on. A pod ends earlier when it has none left.
# By default, engines get 300, and a proxy gets its --timeout (30 minutes). A --grace in proxy.args overrides it.
drainSeconds: null
# Gives each role with several replicas a PodDisruptionBudget, so that a node drain stops one of them at a time.
disruptionBudgets: true

# Engines that run already. With a router or a selector, the chart deploys only proxies, and uses of engine only keySecret.
# The engines need the plugin: the target plugins of deploy/Dockerfile.
existing:
  # The URL of their router, such as http://smg:30000, which goes on choosing among them.
  router: ""
  # Or the labels of their pods in the release's namespace, such as app=vllm. The proxy then chooses.
  selector: ""
  # For pairs: the labels of the prefillers. selector then has those of the decoders, and proxy.args may need --protocol.
  prefillSelector: ""

engine:
  # vLLM with serry in place of Mooncake: the target engine of deploy/Dockerfile.
  image: serry-vllm:latest
  model: ibm-granite/granite-3.1-1b-a400m-instruct
  args: []
  # Each role takes podLabels, env, volumes, volumeMounts and securityContext. These apply to all engines. An entry of prefill, decode
  # or faultTolerant replaces one of these that has the same name, or for a mount the same path.
  podLabels: {}
  env: []
  # For example a claim with the model, or one that is mounted at HF_HOME, so that the model is downloaded once.
  volumes: []
  volumeMounts: []
  # A Secret with the key api-key. The engines then demand that key. Clients must send it, unless you set proxy.apiKeysSecret.
  keySecret: ""
  # Time to download and load the model.
  startupSeconds: 1800
  # Fields that replace those of the containers' security context. The engines run as user 65532, with HOME=/tmp. With a volume
  # below /root they run as the image's user.
  securityContext: {}

prefill:
  replicas: 2
  # Pods of each replica. More than 1 needs the LeaderWorkerSet operator, and vLLM's parallel sizes in args.
  nodes: 1
  # Replicas that an upgrade starts before it stops old ones. More than 0 needs spare GPUs.
  maxSurge: 0
  # vLLM's metrics, by which proxies see each other's load. With a store, vLLM 0.32 needs serry-streams or serry-vllm in its image for them.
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
  podLabels: {}
  env: []
  volumes: []
  volumeMounts: []
  securityContext: {}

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
  podLabels: {}
  env: []
  volumes: []
  volumeMounts: []
  securityContext: {}

# Serves a mixture-of-experts model on CPUs with serry-vllm, which survives the loss of a rank. It replaces prefill, decode, store
# and master, and uses all values of engine but the image.
faultTolerant:
  enabled: false
  # The target engine of deploy/Dockerfile, on an image of vLLM's CPU build.
  image: serry-vllm-cpu:latest
  # Pods. Surviving the loss of one needs three, or --witness in args. With several, give --max-model-len too.
  nodes: 1
  # Ranks in each pod, and the ranks that hold each expert.
  ranks: 3
  expertReplicas: 2
  # With 1, an upgrade starts a new group beside the old one, which needs room for both. With 0, it stops the old one at once.
  maxSurge: 1
  args: []
  # The weights and vLLM use part of the memory limit. The KV caches take half of the rest. The ranks divide the CPU limit, which
  # defaults to the request, so a node with the static CPU policy gives the pod cores of its own.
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
  podLabels: {}
  env: []
  volumes: []
  volumeMounts: []
  securityContext: {}

proxy:
  # Replicas share no state: each follows the engines' events and reads their load. They share neither crash counts nor drains.
  # The default is 1, or 2 for existing engines.
  replicas: null
  # Moves the streams of a deleted engine to the others at once. With false, they finish on that engine, within drainSeconds.
  moveStreams: true
  # A Secret of the type kubernetes.io/tls. The proxy then serves HTTPS.
  tlsSecret: ""
  # A Secret with the key api-keys: the clients' keys, one on each line.
  apiKeysSecret: ""
  # Objectives, such as 30s and 100ms. If empty, nothing is rejected.
  ttft: ""
  tbt: ""
  args: []
  # For example OTEL_EXPORTER_OTLP_ENDPOINT, to export spans.
  env: []
  # For example a model's folder for --tokenizer.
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
  podLabels: {}
  securityContext: {}

store:
  # Without the store and its master, prefixes are neither fetched nor replicated.
  enabled: true
  # Decoders save their blocks too, and load them for a stream that has moved, which otherwise is computed again.
  decodeCache: false
  replicas: 2
  # What each replica contributes. Its pod requests 1 GiB more, and room for page tables and the objects' records.
  memoryGiB: 16
  # The model's KV bytes per token, from which the proxy learns how many tokens the store holds.
  # The pod's memory limit takes the number of objects from it.
  bytesPerToken: 49152
  # The SSD tier: a claim of this size for each replica, or 0 for none. With one, the store is a StatefulSet.
  diskGiB: 0
  storageClassName: ""
  # Without a disk: replicas that an upgrade starts before it stops old ones. 0 needs no spare memory, but loses objects of a full pool.
  maxSurge: 1
  # Time for a stopping replica to move its objects. 0 is 30 s and 4 s for each GiB.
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
  podLabels: {}
  env: []
  securityContext: {}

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
  podLabels: {}
  env: []
  volumes: []
  volumeMounts: []
  securityContext: {}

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
  # A PrometheusRule with the alerts of alerts.yaml. Needs the Prometheus operator.
  alerts: false
  # A ConfigMap that Grafana's sidecar loads.
  dashboard: false
  # How Prometheus verifies a proxy with TLS. If empty, it trusts the proxy's certificate, which must name the Service.
  tlsConfig: {}
  labels: {}
