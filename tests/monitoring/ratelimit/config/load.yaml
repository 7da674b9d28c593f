domain: load
descriptors:
  - {key: scarce, rate_limit: {policy: scarce, past_use: false}}
  - {key: escrowed, rate_limit: {policy: escrowed, past_use: false}}
  - {key: leased, rate_limit: {policy: leased, past_use: false}}
