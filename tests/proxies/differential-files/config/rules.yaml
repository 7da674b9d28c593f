# The rules that differential.py gives to both services. envoyproxy/ratelimit must accept them.
domain: differential
descriptors:
  - {key: user, rate_limit: {name: basic, unit: day, requests_per_unit: 30}}
  - {key: user, value: "vip-*", rate_limit: {unit: hour, requests_per_unit: 200}}
  - {key: user, value: "staff-*", rate_limit: {unlimited: true}}
  - {key: paid, rate_limit: {replaces: [{name: basic}], unit: week, requests_per_unit: 60}}
  - {key: trial, shadow_mode: true, rate_limit: {unit: day, requests_per_unit: 8}}
  - key: team
    rate_limit: {unit: minute, requests_per_unit: 50}
    descriptors:
      - {key: path, rate_limit: {unit: day, requests_per_unit: 12}}
      - {key: path, value: "/files/*", share_threshold: true, rate_limit: {unit: hour, requests_per_unit: 20}}
      - {key: path, value: /closed, rate_limit: {unit: day, requests_per_unit: 0}}
      - {key: pool, value: small, quota_mode: true, rate_limit: {unit: hour, requests_per_unit: 4}}
      - {key: pool, value: large, quota_mode: true, rate_limit: {unit: month, requests_per_unit: 15}}
      - {key: pool, value: new, quota_mode: true, shadow_mode: true, rate_limit: {unit: day, requests_per_unit: 3}}
