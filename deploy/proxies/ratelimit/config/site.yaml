# The limits for the descriptors that envoy.yaml sends.
domain: site
descriptors:
  - key: masked_remote_address
    rate_limit:
      unit: minute
      requests_per_unit: 6000

  # These two name policies from policies.toml. A request pays its cost to be admitted, so that is no past use.
  - key: route
    value: login
    descriptors:
      - key: masked_remote_address
        rate_limit:
          policy: site-login
          past_use: false

  - key: api_key
    # Keys, logs and metrics get a hash in place of the secret.
    hash_value: true
    rate_limit:
      policy: site-api-key
      past_use: false
