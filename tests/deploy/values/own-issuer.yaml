# Five nodes without a gateway, with the user's issuer and a network policy that admits no one else.
replicaCount: 5
cluster: {initialMembers: 5, replicas: 5}
tls:
  mode: certManager
  certManager:
    issuerRef: {name: vault, kind: ClusterIssuer}
gateway: {enabled: false}
networkPolicy: {clients: [], gatewayClients: [], monitoring: []}
