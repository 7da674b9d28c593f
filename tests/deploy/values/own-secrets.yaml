# Certificates for the nodes and the Job, and a token for the gateway, all from the user's Secrets.
tls:
  mode: secrets
  secrets: {node: node, policies: policies}
gateway:
  tokenSecret: token
  envoy:
    serveJson: true
    config:
      shop.yaml: |
        domain: shop
        descriptors:
          - key: user
            rate_limit: {unit: day, requests_per_unit: 1000000}
  extraEnv: [{name: QUORATE_GATEWAY_DEADLINE, value: 3s}]
