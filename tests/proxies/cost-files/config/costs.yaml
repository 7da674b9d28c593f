domain: costs
descriptors:
  - {key: tokens, rate_limit: {policy: tokens, key_from: tokens, past_use: true}}
  - {key: failures, rate_limit: {policy: failures, key_from: failures, past_use: true}}
  - {key: wallet, rate_limit: {policy: wallet, key_from: wallet, past_use: false}}
  # These two are rules of envoyproxy/ratelimit, and declare nothing.
  - {key: unit_tokens, rate_limit: {unit: year, requests_per_unit: 1000}}
  - {key: unit_failures, rate_limit: {unit: year, requests_per_unit: 5}}
