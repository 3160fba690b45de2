# vLLM behind serry proxy. docs/guides/kubernetes.md describes the images and the Secret serry-keys.
# Without RDMA, remove the resource rdma/hca_shared_devices_a and the capability IPC_LOCK.
# The store's connectors have no cache_prefix, so that serry-vllm derives one from the model's configuration and weights.
apiVersion: workloads.x-k8s.io/v1alpha2
kind: RoleBasedGroup
metadata:
  name: serry-vllm
spec:
  roles:
    - name: master
      replicas: 1
      servicePorts:
        - {name: rpc, port: 50051}
        - {name: http, port: 9003}
      standalonePattern:
        template:
          metadata:
            labels: {app: serry-vllm, role: master}
          spec:
            terminationGracePeriodSeconds: 60
            automountServiceAccountToken: false
            securityContext: {fsGroup: 65532}
            volumes:
              - {name: state, emptyDir: {}} # a new pod begins an empty pool; a persistentVolumeClaim keeps it
              - {name: secret, secret: {secretName: serry-keys, items: [{key: secret, path: secret}], defaultMode: 292}} # 0444
            containers:
              - name: master
                image: serry:latest
                command: [serry, master]
                args:
                  - --listen=0.0.0.0:50051
                  - --http=0.0.0.0:9003
                  - --dir=/var/lib/serry/master
                env:
                  - {name: SERRY_SECRET, valueFrom: {secretKeyRef: {name: serry-keys, key: secret}}}
                  - {name: SERRY_SECRET_FILE, value: /serry-secret/secret}
                  - {name: SERRY_ADMIN_TOKEN, valueFrom: {secretKeyRef: {name: serry-keys, key: admin-token}}}
                ports:
                  - {name: rpc, containerPort: 50051}
                  - {name: http, containerPort: 9003}
                startupProbe: {httpGet: {path: /health, port: http}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 24}
                livenessProbe: {httpGet: {path: /health, port: http}, timeoutSeconds: 5, failureThreshold: 6}
                readinessProbe: {httpGet: {path: /health, port: http}, timeoutSeconds: 5}
                resources: {requests: {cpu: 500m, memory: 1Gi}}
                securityContext:
                  allowPrivilegeEscalation: false
                  seccompProfile: {type: RuntimeDefault}
                  capabilities: {drop: [ALL]}
                  readOnlyRootFilesystem: true
                  runAsNonRoot: true
                  runAsUser: 65532
                volumeMounts:
                  - {name: state, mountPath: /var/lib/serry}
                  - {name: secret, mountPath: /serry-secret, readOnly: true}

    - name: store
      replicas: 2
      rolloutStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
      dependencies: [master]
      standalonePattern:
        template:
          metadata:
            labels: {app: serry-vllm, role: store}
          spec:
            affinity:
              podAntiAffinity:
                preferredDuringSchedulingIgnoredDuringExecution:
                  - weight: 100
                    podAffinityTerm:
                      topologyKey: kubernetes.io/hostname
                      labelSelector: {matchLabels: {app: serry-vllm, role: store}}
            terminationGracePeriodSeconds: 60
            automountServiceAccountToken: false
            volumes:
              - {name: secret, secret: {secretName: serry-keys, items: [{key: secret, path: secret}], defaultMode: 292}} # 0444
            containers:
              - name: store
                image: serry:latest
                command: [serry, store, serve]
                args:
                  - --master=s-serry-vllm-master:50051
                  - --listen=$(POD_IP)
                  - --memory=16GiB
                  - --metrics=0.0.0.0:9300
                  - --timeout=60s
                env:
                  - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
                  - {name: SERRY_SECRET, valueFrom: {secretKeyRef: {name: serry-keys, key: secret}}}
                  - {name: SERRY_SECRET_FILE, value: /serry-secret/secret}
                ports:
                  - {name: http, containerPort: 9300}
                startupProbe: {httpGet: {path: /metrics, port: http}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 24}
                livenessProbe: {httpGet: {path: /metrics, port: http}, timeoutSeconds: 5, failureThreshold: 6}
                readinessProbe: {httpGet: {path: /healthz, port: http}, timeoutSeconds: 5}
                resources: {limits: {memory: 17Gi, rdma/hca_shared_devices_a: 1}}
                securityContext:
                  allowPrivilegeEscalation: false
                  seccompProfile: {type: RuntimeDefault}
                  capabilities: {drop: [ALL], add: [IPC_LOCK]}
                  runAsUser: 0
                  readOnlyRootFilesystem: true
                volumeMounts:
                  - {name: secret, mountPath: /serry-secret, readOnly: true}

    - name: prefill
      replicas: 2
      rolloutStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
      standalonePattern:
        template:
          metadata:
            labels: {app: serry-vllm, role: prefill}
          spec:
            affinity:
              podAntiAffinity:
                preferredDuringSchedulingIgnoredDuringExecution:
                  - weight: 100
                    podAffinityTerm:
                      topologyKey: kubernetes.io/hostname
                      labelSelector: {matchLabels: {app: serry-vllm, role: prefill}}
            terminationGracePeriodSeconds: 360
            automountServiceAccountToken: false
            volumes:
              - {name: shm, emptyDir: {medium: Memory}}
              - {name: store, configMap: {name: serry-vllm-store}}
              - {name: secret, secret: {secretName: serry-keys, items: [{key: secret, path: secret}], defaultMode: 292}} # 0444
            containers:
              - name: prefill
                image: serry-vllm:latest
                command: [vllm, serve]
                args:
                  - ibm-granite/granite-3.1-1b-a400m-instruct
                  - --host=0.0.0.0
                  - --port=8010
                  - --shutdown-timeout=300
                  - >-
                    --kv-transfer-config={"kv_connector": "MultiConnector", "kv_role": "kv_producer", "kv_connector_extra_config": {"connectors": [
                    {"kv_connector": "MooncakeConnector", "kv_role": "kv_producer"}, {"kv_connector": "MooncakeStoreConnector", "kv_role": "kv_both"}]}}
                  - >-
                    --kv-events-config={"enable_kv_cache_events": true, "publisher": "zmq", "endpoint": "tcp://*:5557", "replay_endpoint": "tcp://*:5657"}
                env:
                  - {name: VLLM_HOST_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
                  - {name: SERRY_SECRET, valueFrom: {secretKeyRef: {name: serry-keys, key: secret}}}
                  - {name: SERRY_SECRET_FILE, value: /serry-secret/secret}
                  - {name: MOONCAKE_CONFIG_PATH, value: /etc/serry/mooncake.json}
                  - {name: PYTHONHASHSEED, value: "0"}
                ports:
                  - {name: http, containerPort: 8010}
                  - {name: bootstrap, containerPort: 8998}
                  - {name: kv-events, containerPort: 5557}
                  - {name: kv-replay, containerPort: 5657}
                startupProbe: {httpGet: {path: /health, port: http}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 360}
                livenessProbe: {httpGet: {path: /health, port: http}, timeoutSeconds: 5, failureThreshold: 6}
                readinessProbe: {httpGet: {path: /health, port: http}, timeoutSeconds: 5}
                resources: {limits: {nvidia.com/gpu: 1, rdma/hca_shared_devices_a: 1}}
                securityContext:
                  allowPrivilegeEscalation: false
                  seccompProfile: {type: RuntimeDefault}
                  capabilities: {drop: [ALL], add: [IPC_LOCK]}
                  runAsUser: 0
                lifecycle: {preStop: {sleep: {seconds: 30}}}
                volumeMounts:
                  - {name: shm, mountPath: /dev/shm}
                  - {name: store, mountPath: /etc/serry, readOnly: true}
                  - {name: secret, mountPath: /serry-secret, readOnly: true}

    - name: decode
      replicas: 2
      rolloutStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
      standalonePattern:
        template:
          metadata:
            labels: {app: serry-vllm, role: decode}
          spec:
            affinity:
              podAntiAffinity:
                preferredDuringSchedulingIgnoredDuringExecution:
                  - weight: 100
                    podAffinityTerm:
                      topologyKey: kubernetes.io/hostname
                      labelSelector: {matchLabels: {app: serry-vllm, role: decode}}
            terminationGracePeriodSeconds: 360
            automountServiceAccountToken: false
            volumes:
              - {name: shm, emptyDir: {medium: Memory}}
              - {name: store, configMap: {name: serry-vllm-store}}
              - {name: secret, secret: {secretName: serry-keys, items: [{key: secret, path: secret}], defaultMode: 292}} # 0444
            containers:
              - name: decode
                image: serry-vllm:latest
                command: [vllm, serve]
                args:
                  - ibm-granite/granite-3.1-1b-a400m-instruct
                  - --host=0.0.0.0
                  - --port=8020
                  - --shutdown-timeout=300
                  - >-
                    --kv-transfer-config={"kv_connector": "MultiConnector", "kv_role": "kv_consumer", "kv_load_failure_policy": "recompute",
                    "kv_connector_extra_config": {"connectors": [{"kv_connector": "MooncakeConnector", "kv_role": "kv_consumer"},
                    {"kv_connector": "MooncakeStoreConnector", "kv_role": "kv_consumer", "kv_connector_extra_config": {"save_decode_cache": true}}]}}
                env:
                  - {name: VLLM_HOST_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
                  - {name: SERRY_SECRET, valueFrom: {secretKeyRef: {name: serry-keys, key: secret}}}
                  - {name: SERRY_SECRET_FILE, value: /serry-secret/secret}
                  - {name: MOONCAKE_CONFIG_PATH, value: /etc/serry/mooncake.json}
                  - {name: PYTHONHASHSEED, value: "0"}
                ports:
                  - {name: http, containerPort: 8020}
                startupProbe: {httpGet: {path: /health, port: http}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 360}
                livenessProbe: {httpGet: {path: /health, port: http}, timeoutSeconds: 5, failureThreshold: 6}
                readinessProbe: {httpGet: {path: /health, port: http}, timeoutSeconds: 5}
                resources: {limits: {nvidia.com/gpu: 1, rdma/hca_shared_devices_a: 1}}
                securityContext:
                  allowPrivilegeEscalation: false
                  seccompProfile: {type: RuntimeDefault}
                  capabilities: {drop: [ALL], add: [IPC_LOCK]}
                  runAsUser: 0
                lifecycle: {preStop: {sleep: {seconds: 30}}}
                volumeMounts:
                  - {name: shm, mountPath: /dev/shm}
                  - {name: store, mountPath: /etc/serry, readOnly: true}
                  - {name: secret, mountPath: /serry-secret, readOnly: true}

    - name: proxy
      replicas: 2
      rolloutStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
      standalonePattern:
        template:
          metadata:
            labels: {app: serry-vllm, role: proxy}
          spec:
            affinity:
              podAntiAffinity:
                preferredDuringSchedulingIgnoredDuringExecution:
                  - weight: 100
                    podAffinityTerm:
                      topologyKey: kubernetes.io/hostname
                      labelSelector: {matchLabels: {app: serry-vllm, role: proxy}}
            terminationGracePeriodSeconds: 1860
            serviceAccountName: serry-vllm-proxy
            containers:
              - name: proxy
                image: serry:latest
                command: [serry, proxy]
                args:
                  - --host=0.0.0.0
                  - --port=8000
                  - --prefill-selector=app=serry-vllm,role=prefill
                  - --decode-selector=app=serry-vllm,role=decode
                  - --grace=1800s # as long as a request may take
                  - --move-unlisted
                  - --store-tokens=700k # 32 GiB at this model's 48 KiB per token
                  - --ttft=30s
                  - --tbt=100ms
                env:
                  - {name: SERRY_ADMIN_TOKEN, valueFrom: {secretKeyRef: {name: serry-keys, key: admin-token}}}
                ports:
                  - {name: http, containerPort: 8000}
                startupProbe: {httpGet: {path: /health, port: http}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 12}
                livenessProbe: {httpGet: {path: /health, port: http}, timeoutSeconds: 5, failureThreshold: 6}
                readinessProbe: {httpGet: {path: /readyz, port: http}, timeoutSeconds: 5}
                resources: {requests: {cpu: "1", memory: 512Mi}, limits: {memory: 4Gi}}
                securityContext:
                  allowPrivilegeEscalation: false
                  seccompProfile: {type: RuntimeDefault}
                  capabilities: {drop: [ALL]}
                  readOnlyRootFilesystem: true
                  runAsNonRoot: true
                  runAsUser: 65532
                lifecycle: {preStop: {sleep: {seconds: 5}}}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: serry-vllm-store
data:
  mooncake.json: |
    {"mode": "standalone-store", "master_server_address": "s-serry-vllm-master:50051", "metadata_server": "P2PHANDSHAKE",
     "protocol": "rdma", "device_name": "", "global_segment_size": 0, "local_buffer_size": "1GB"}
---
apiVersion: v1
kind: Service
metadata:
  name: serry-vllm-proxy
spec:
  selector: {app: serry-vllm, role: proxy}
  ports:
    - {name: http, port: 8000, targetPort: http}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: serry-vllm-proxy
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: serry-vllm-proxy
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: serry-vllm-proxy
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: serry-vllm-proxy}
subjects:
  - {kind: ServiceAccount, name: serry-vllm-proxy}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: serry-vllm-store
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app: serry-vllm, role: store}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: serry-vllm-prefill
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app: serry-vllm, role: prefill}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: serry-vllm-decode
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app: serry-vllm, role: decode}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: serry-vllm-proxy
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app: serry-vllm, role: proxy}}
---
# Only the group's own pods reach the roles behind the proxy. Add a rule for a scraper, a trainer or another user of the store.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: serry-vllm
spec:
  podSelector:
    matchLabels: {app: serry-vllm}
    matchExpressions: [{key: role, operator: NotIn, values: [proxy]}]
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: serry-vllm}}}]
