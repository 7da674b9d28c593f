# The release that pipeline.py grows and shrinks.
cluster: {shards: 6, dnsCacheSeconds: 0}
policies:
  definitions:
    login: {algorithm: sliding_log, limit: 5, window: 1m}
node:
  minReadySeconds: 0
  config: |
    # Avoids needless elections on a busy test machine.
    [raft]
    heartbeat_ms = 400
    election_min_ms = 1200
    election_max_ms = 2500

    [log]
    segment_bytes = 1048576
gateway:
  replicaCount: 1
  extraEnv: [{name: QUORATE_GATEWAY_DEADLINE, value: 3s}]
