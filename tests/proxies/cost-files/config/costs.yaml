domain: costs
descriptors:
  - {key: tokens, rate_limit: {policy: tokens, key_from: tokens, past_use: true}}
  - {key: failures, rate_limit: {policy: failures, key_from: failures, past_use: true}}
  - {key: wallet, rate_limit: {policy: wallet, key_from: wallet, past_use: false}}
  - {key: unit_tokens, rate_limit: {unit: year, requests_per_unit: 1000, past_use: true}}
  - {key: unit_failures, rate_limit: {unit: year, requests_per_unit: 5, past_use: true}}
