# cert-manager with a CA that the chart creates, and a gateway that an autoscaler sizes and that requires certificates.
tls: {mode: certManager}
bindAddress: "::"
backup: {enabled: true, persistence: {existingClaim: backups}}
gateway:
  replicaCount: null
  tls: {clientCaSecret: proxies}
  envoy: {configMap: ratelimit-config}
  service: {type: LoadBalancer, annotations: {example.com/internal: "true"}}
