# The rules of monitoring.alerts. The chart replaces the capitals in braces with the labels of its own Services.
# RELEASE stands for the proxies, the ranks and the master. SERVERS also has the stores.
# The series of a pod vanish with it, so the rules for outages watch counts, or the absence of a series.
groups:
  - name: serry
    rules:
      - alert: SerryProxyDown
        expr: absent(up{job="SERVICE-proxy"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "No proxy answers, so no request is served. Look at the proxy's pods."}
      - alert: SerryNoEngine
        expr: |
          max by (namespace, job, role) (serry_proxy_ready_instances{RELEASE}) == 0
          or sum by (namespace, job) (rate(serry_proxy_rejections_total{RELEASE, reason="no_instance"}[2m])) > 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: The proxy has no ready engine of some role or no router. Look at their pods and logs.}
      - alert: SerryRequestsFail
        expr: |
          sum by (namespace, job) (rate(serry_proxy_requests_total{RELEASE, status=~"5.."}[5m]))
          / sum by (namespace, job) (rate(serry_proxy_requests_total{RELEASE}[5m])) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations: {summary: More than 1% of the requests fail. The proxy's log has the reasons.}
      - alert: SerryEngineHung
        expr: max by (namespace, job, engine) (serry_proxy_instance_hung{RELEASE}) == 1
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "An engine makes no steps, so the proxy has taken it out. Its probes may still pass, so delete its pod."}
      - alert: SerryStreamsLost
        expr: sum by (namespace, job) (increase(serry_proxy_interrupted_streams_total{RELEASE, outcome=~"failed|refused"}[10m])) > 0
        labels: {severity: warning}
        annotations: {summary: Streams have ended with their engine. The proxy's log and serry drill say why.}
      # An upgrade without a surge leaves an engine alone until the next one has loaded the model.
      - alert: SerryEngineUnprotected
        expr: |
          max by (namespace, job) (serry_proxy_instance_unprotected{RELEASE} + serry_proxy_instance_features_off{RELEASE}) > 0
          or sum by (namespace, job) (increase(serry_proxy_unprotected_streams_total{RELEASE, reason="no_plugin"}[20m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "An engine lacks the plugin, a part of it, or a peer that could take its streams. serry status says which."}
      - alert: SerryStreamsUnprotected
        expr: sum by (namespace, job) (increase(serry_proxy_dropped_records_total{RELEASE}[10m])) > 0
        labels: {severity: warning}
        annotations: {summary: "The proxy has dropped records, so some streams cannot be continued. Raise --max-buffered or --max-body."}
      # A pod without an active rank reports all experts as missing, so the best pod's value counts.
      - alert: SerryExpertsMissing
        expr: min by (namespace, job) (serry_vllm_missing_experts{RELEASE}) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Some experts have no live replica, so no request is served. Look at the pods that are not ready."}
      - alert: SerryRanksMissing
        expr: max by (namespace, job) (serry_vllm_active_ranks{RELEASE}) < max by (namespace, job) (serry_vllm_ranks{RELEASE})
        for: 15m
        labels: {severity: warning}
        annotations: {summary: A lost rank has not come back. Look at the log of its pod.}
      # Prometheus cannot scrape a proxy whose certificate has expired. So a pod's last value counts, for as long as the pod is a target.
      - alert: SerryCertificateExpired
        expr: min by (namespace, job) (last_over_time(serry_certificate_expiry_timestamp_seconds{SERVERS}[7d]) and up{SERVERS}) < time()
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "A TLS certificate of {{ $labels.job }} has expired, so new connections fail. Renew it in its Secret."}
      # A certificate that was in use 12 days ago and has 3 days left is past four fifths of its life. Short-lived ones never get here.
      - alert: SerryCertificateExpiring
        expr: |
          (
            min by (namespace, job) (serry_certificate_expiry_timestamp_seconds{SERVERS})
            == min by (namespace, job) (last_over_time(serry_certificate_expiry_timestamp_seconds{SERVERS}[1h] offset 12d))
          ) - time() > 0 < 3 * 86400
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "A TLS certificate of {{ $labels.job }} expires within three days. Renew it in its Secret."}
      - alert: SerryStoreMasterDown
        expr: absent(up{job="SERVICE-master"} == 1)
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "The store's master does not answer, so no KV block is saved or loaded. Look at its pod."}
      - alert: SerryStoreEmpty
        expr: sum by (namespace, job) (serry_store_segments{RELEASE, state!="away"}) == 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "No store gives the pool any memory. Look at the stores' pods."}
      - alert: SerryStoreStateNotWritable
        expr: max by (namespace, job) (serry_store_state_writable{RELEASE}) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The store's master cannot write its state, so no store can join. Check its volume."}
      - alert: SerryStoreStateStale
        expr: max by (namespace, job) (serry_store_role{RELEASE, role="stale"}) == 1
        labels: {severity: critical}
        annotations: {summary: The store's master has an older state than its stores. Its log says what to do.}
      - alert: SerryStoreDiskFailing
        expr: max by (namespace, job, segment, path) (serry_store_disk_failing{RELEASE}) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The disk {{ $labels.path }} of {{ $labels.segment }} fails or is not mounted. The master's status page has the error."}
      - alert: SerryStorePeersRefused
        expr: max by (namespace, job) (serry_store_refused_peers{RELEASE}) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: The store's master refuses peers of another release. Its status page lists them.}
