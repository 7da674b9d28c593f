# The default TLS mode, with every optional part.
cluster: {shards: 4}
policies:
  definitions:
    login: {algorithm: sliding_log, limit: 5, window: 15m, description: 'Quotes " and \ stay <text>'}
    large: {algorithm: token_bucket, capacity: 1000000000000, refill: 100/m, on_unavailable: local, share: 0.25}
  file: "\uFEFF[[policy]]\r\n\tname = 'search'\r\nalgorithm = 'sliding_log'\r\nlimit = 1\r\nwindow = '1h'"
  prune: true
  confirm: true
node:
  config: |
    # Avoids needless elections on a busy test machine.
    [raft]
    heartbeat_ms = 400
    election_min_ms = 1200
    election_max_ms = 2500

    [logging]
    format = "json"
  persistence: {storageClass: ssd}
  extraEnv: [{name: QUORATE_THREADS, value: "2"}]
  podLabels: {team: edge}
  podAnnotations: {example.com/owner: edge}
  nodeSelector: {disk: ssd}
  tolerations: [{key: dedicated, operator: Exists}]
  spread: {zones: DoNotSchedule}
gateway:
  allowedPolicies: ["envoy/*", search]
  envoy:
    serveJson: true
    config:
      shop.yaml:
        domain: shop
        descriptors:
          - key: user
            rate_limit: {unit: day, requests_per_unit: 1000000}
  forwardAuthRules: |
    trusted_proxies = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"]

    [[rule]]
    policy = "search"
    key = "header:x-user"
  extraEnv: [{name: QUORATE_GATEWAY_DEADLINE, value: 3s}]
backup: {enabled: true, keep: 2}
monitoring:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
  rules: {enabled: true, labels: {release: prometheus}}
  dashboard: {enabled: true}
imagePullSecrets: [{name: registry}]
