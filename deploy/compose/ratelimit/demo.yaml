# The gateway's rules for Envoy. It reloads them when this file changes.
domain: demo
descriptors:
  - key: remote_address
    rate_limit:
      unit: minute
      requests_per_unit: 10
