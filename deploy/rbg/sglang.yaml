# SGLang behind SMG, which chooses the engines, and serry proxy, which continues their streams.
# docs/guides/kubernetes.md describes the images and the Secret serry-keys.
# Without RDMA, remove the resource rdma/hca_shared_devices_a and the capability IPC_LOCK.
apiVersion: workloads.x-k8s.io/v1alpha2
kind: RoleBasedGroup
metadata:
  name: serry-sglang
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
            labels: {app: serry-sglang, role: master}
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
            labels: {app: serry-sglang, role: store}
          spec:
            affinity:
              podAntiAffinity:
                preferredDuringSchedulingIgnoredDuringExecution:
                  - weight: 100
                    podAffinityTerm:
                      topologyKey: kubernetes.io/hostname
                      labelSelector: {matchLabels: {app: serry-sglang, role: store}}
            terminationGracePeriodSeconds: 60
            automountServiceAccountToken: false
            volumes:
              - {name: secret, secret: {secretName: serry-keys, items: [{key: secret, path: secret}], defaultMode: 292}} # 0444
            containers:
              - name: store
                image: serry:latest
                command: [serry, store, serve]
                args:
                  - --master=s-serry-sglang-master:50051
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
            labels: {app: serry-sglang, role: prefill}
            annotations: {sglang.ai/bootstrap-port: "8998"}
          spec:
            affinity:
              podAntiAffinity:
                preferredDuringSchedulingIgnoredDuringExecution:
                  - weight: 100
                    podAffinityTerm:
                      topologyKey: kubernetes.io/hostname
                      labelSelector: {matchLabels: {app: serry-sglang, role: prefill}}
            terminationGracePeriodSeconds: 360
            automountServiceAccountToken: false
            volumes:
              - {name: shm, emptyDir: {medium: Memory}}
              - {name: secret, secret: {secretName: serry-keys, items: [{key: secret, path: secret}], defaultMode: 292}} # 0444
            containers:
              - name: prefill
                image: serry-sglang:latest
                command: [python3, -m, sglang.launch_server]
                args:
                  - --model-path=ibm-granite/granite-3.1-1b-a400m-instruct
                  - --host=0.0.0.0
                  - --port=30000
                  - --enable-metrics
                  - --page-size=64
                  - --disaggregation-transfer-backend=mooncake
                  - --disaggregation-mode=prefill
                  - --disaggregation-bootstrap-port=8998
                  - --enable-hierarchical-cache
                  - --hicache-storage-backend=mooncake
                env:
                  - {name: SGLANG_HOST_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
                  - {name: MOONCAKE_LOCAL_HOSTNAME, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
                  - {name: SERRY_SECRET, valueFrom: {secretKeyRef: {name: serry-keys, key: secret}}}
                  - {name: SERRY_SECRET_FILE, value: /serry-secret/secret}
                  - {name: MOONCAKE_MASTER, value: "s-serry-sglang-master:50051"}
                  - {name: MOONCAKE_TE_META_DATA_SERVER, value: P2PHANDSHAKE}
                  - {name: MOONCAKE_GLOBAL_SEGMENT_SIZE, value: "0"}
                  - {name: MOONCAKE_PROTOCOL, value: rdma}
                ports:
                  - {name: http, containerPort: 30000}
                  - {name: bootstrap, containerPort: 8998}
                startupProbe: {httpGet: {path: /health, port: http}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 360}
                livenessProbe: # without the header, /health waits for a token, and a paused engine would be killed
                  httpGet: {path: /health, port: http, httpHeaders: [{name: X-Serry-Report, value: "1"}]}
                  timeoutSeconds: 5
                  failureThreshold: 6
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
                  - {name: secret, mountPath: /serry-secret, readOnly: true}

    - name: decode
      replicas: 2
      rolloutStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
      standalonePattern:
        template:
          metadata:
            labels: {app: serry-sglang, role: decode}
          spec:
            affinity:
              podAntiAffinity:
                preferredDuringSchedulingIgnoredDuringExecution:
                  - weight: 100
                    podAffinityTerm:
                      topologyKey: kubernetes.io/hostname
                      labelSelector: {matchLabels: {app: serry-sglang, role: decode}}
            terminationGracePeriodSeconds: 360
            automountServiceAccountToken: false
            volumes:
              - {name: shm, emptyDir: {medium: Memory}}
              - {name: secret, secret: {secretName: serry-keys, items: [{key: secret, path: secret}], defaultMode: 292}} # 0444
            containers:
              - name: decode
                image: serry-sglang:latest
                command: [python3, -m, sglang.launch_server]
                args:
                  - --model-path=ibm-granite/granite-3.1-1b-a400m-instruct
                  - --host=0.0.0.0
                  - --port=30000
                  - --enable-metrics
                  - --page-size=64
                  - --disaggregation-transfer-backend=mooncake
                  - --disaggregation-mode=decode
                env:
                  - {name: SGLANG_HOST_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
                  - {name: SERRY_SECRET, valueFrom: {secretKeyRef: {name: serry-keys, key: secret}}}
                  - {name: SERRY_SECRET_FILE, value: /serry-secret/secret}
                ports:
                  - {name: http, containerPort: 30000}
                startupProbe: {httpGet: {path: /health, port: http}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 360}
                livenessProbe: # without the header, /health waits for a token, and a paused engine would be killed
                  httpGet: {path: /health, port: http, httpHeaders: [{name: X-Serry-Report, value: "1"}]}
                  timeoutSeconds: 5
                  failureThreshold: 6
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
                  - {name: secret, mountPath: /serry-secret, readOnly: true}

    - name: router
      replicas: 2
      rolloutStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
      standalonePattern:
        template:
          metadata:
            labels: {app: serry-sglang, role: router}
          spec:
            affinity:
              podAntiAffinity:
                preferredDuringSchedulingIgnoredDuringExecution:
                  - weight: 100
                    podAffinityTerm:
                      topologyKey: kubernetes.io/hostname
                      labelSelector: {matchLabels: {app: serry-sglang, role: router}}
            terminationGracePeriodSeconds: 360
            serviceAccountName: serry-sglang-router
            containers:
              - name: router
                image: lightseekorg/smg:1.13.0
                command: [python3, -m, smg.launch_router]
                args:
                  - --host=0.0.0.0
                  - --port=8000
                  - --pd-disaggregation
                  - --prefill-policy=cache_aware
                  - --decode-policy=round_robin # so that a stream which one decoder refuses reaches another
                  - --health-check-interval-secs=5
                  - --cb-timeout-duration-secs=5
                  - --service-discovery
                  - --service-discovery-namespace=$(NAMESPACE)
                  - --service-discovery-port=30000
                  - --prefill-selector
                  - app=serry-sglang
                  - role=prefill
                  - --decode-selector
                  - app=serry-sglang
                  - role=decode
                  - --prometheus-port=29000
                env:
                  - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
                ports:
                  - {name: http, containerPort: 8000}
                  - {name: metrics, containerPort: 29000}
                startupProbe: {httpGet: {path: /liveness, port: http}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 24}
                livenessProbe: {httpGet: {path: /liveness, port: http}, timeoutSeconds: 5, failureThreshold: 6}
                readinessProbe: {httpGet: {path: /readiness, port: http}, timeoutSeconds: 5}
                resources: {requests: {cpu: "1", memory: 1Gi}}
                securityContext:
                  allowPrivilegeEscalation: false
                  seccompProfile: {type: RuntimeDefault}
                  capabilities: {drop: [ALL]}
                lifecycle: {preStop: {sleep: {seconds: 5}}}

    - name: proxy
      replicas: 2
      rolloutStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
      standalonePattern:
        template:
          metadata:
            labels: {app: serry-sglang, role: proxy}
          spec:
            affinity:
              podAntiAffinity:
                preferredDuringSchedulingIgnoredDuringExecution:
                  - weight: 100
                    podAffinityTerm:
                      topologyKey: kubernetes.io/hostname
                      labelSelector: {matchLabels: {app: serry-sglang, role: proxy}}
            terminationGracePeriodSeconds: 1860
            automountServiceAccountToken: false
            containers:
              - name: proxy
                image: serry:latest
                command: [serry, proxy]
                args:
                  - --host=0.0.0.0
                  - --port=8000
                  - --router=http://serry-sglang-router:8000
                  - --grace=1800s # as long as a request may take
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
kind: Service
metadata:
  name: serry-sglang-proxy
spec:
  selector: {app: serry-sglang, role: proxy}
  ports:
    - {name: http, port: 8000, targetPort: http}
---
apiVersion: v1
kind: Service
metadata:
  name: serry-sglang-router
spec:
  selector: {app: serry-sglang, role: router}
  ports:
    - {name: http, port: 8000, targetPort: http}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: serry-sglang-router
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: serry-sglang-router
rules:
  - {apiGroups: [""], resources: [pods], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: serry-sglang-router
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: serry-sglang-router}
subjects:
  - {kind: ServiceAccount, name: serry-sglang-router}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: serry-sglang-store
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app: serry-sglang, role: store}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: serry-sglang-prefill
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app: serry-sglang, role: prefill}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: serry-sglang-decode
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app: serry-sglang, role: decode}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: serry-sglang-router
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app: serry-sglang, role: router}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: serry-sglang-proxy
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app: serry-sglang, role: proxy}}
---
# Only the group's own pods reach the roles behind the proxy. Add a rule for a scraper, a trainer or another user of the store.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: serry-sglang
spec:
  podSelector:
    matchLabels: {app: serry-sglang}
    matchExpressions: [{key: role, operator: NotIn, values: [proxy]}]
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: serry-sglang}}}]
