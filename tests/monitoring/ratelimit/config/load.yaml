domain: load
descriptors:
  - {key: scarce, rate_limit: {policy: scarce}}
  - {key: escrowed, rate_limit: {policy: escrowed}}
  - {key: leased, rate_limit: {policy: leased}}
