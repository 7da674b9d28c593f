# The limit for the descriptor that envoy.yaml sends.
domain: llm
descriptors:
  - key: tenant
    rate_limit:
      policy: llm-daily
      # This reaches the tenant's own quota, so the gateway must listen on loopback or require client certificates.
      key_from: tenant
      # The cost should be the most that one request can use, and the ttl longer than the route's timeout.
      # envoy.yaml repeats the cost as ESTIMATE.
      reserve: {cost: 4000, ttl: 10m}
