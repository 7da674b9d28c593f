# One node without TLS or a network policy, under another user than the image's.
replicaCount: 1
cluster: {initialMembers: 1}
tls: {mode: disabled}
networkPolicy: {enabled: false}
podSecurityContext: {runAsUser: 100123, runAsGroup: 100123, fsGroup: 100124}
gateway:
  envoy:
    serveJson: true
    config:
      shop.yaml: "{domain: shop, descriptors: [{key: user, rate_limit: {unit: day, requests_per_unit: 1000000}}]}"
  extraEnv: [{name: QUORATE_GATEWAY_DEADLINE, value: 3s}]
