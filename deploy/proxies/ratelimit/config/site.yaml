# The limits for the descriptors that envoy.yaml sends.
domain: site
descriptors:
  - key: masked_remote_address
    rate_limit:
      unit: minute
      requests_per_unit: 6000

  # These two name policies from policies.toml.
  - key: route
    value: login
    descriptors:
      - key: masked_remote_address
        rate_limit:
          policy: site-login

  - key: api_key
    # Keys, logs and metrics get a hash in place of the secret.
    hash_value: true
    rate_limit:
      policy: site-api-key
