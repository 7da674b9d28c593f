# The chart's settings and their defaults. docs/operations/kubernetes.md explains how to install and operate it.

nameOverride: ""
# The prefix of all names. The nodes' addresses contain it, so it cannot change after the first install.
fullnameOverride: ""
clusterDomain: cluster.local
# The address on which nodes and gateways listen. Use "::" if pods have IPv6 addresses.
bindAddress: 0.0.0.0

image:
  # Build the image from deploy/Dockerfile, and push it to your registry.
  repository: quorate
  # Defaults to the chart's appVersion. The chart needs 0.8.0 or newer.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The number of nodes. Lowering it removes the last ones from the cluster first.
replicaCount: 3

cluster:
  # The first pods form the cluster, and the others join it. Do not change this after the first install.
  initialMembers: 3
  # The number of shards to begin with; splits raise it later. 0 means 1, or one per initial member if they are more than the replicas.
  shards: 0
  # The replicas of each shard: 1, 3 or 5. This is fixed too.
  replicas: 3
  # Lets a pod that has lost its volume replace its former self, if a majority of the nodes is alive.
  rejoin: true
  # How long the cluster's DNS may answer with a pod's previous address. A starting node waits for that long before it is
  # ready or leads, because gateways and clients could not reach it.
  dnsCacheSeconds: 30
  # The zone in which leaders should be, usually that of the callers. Empty means any. A node's zone is its pod's label
  # topology.kubernetes.io/zone.
  leaderZone: ""

# Runs the nodes' pods without their nodes, so that a backup can be restored onto their claims. The cluster is down.
restore: false

tls:
  # generated:   the chart creates a CA, and an init container issues each pod's certificate.
  # certManager: cert-manager issues the certificates.
  # secrets:     you provide the certificates.
  # disabled:    no TLS and no authentication. Whoever reaches a node has an admin's rights.
  mode: generated
  generated:
    # A Secret with ca.crt and ca.key from `quorate cert init`, to use in place of a new CA. Tools that only render
    # the chart, such as Argo CD, need it.
    caSecret: ""
  certManager:
    # An issuer that fills in ca.crt, allows the URIs quorate:*, and serves only this cluster. If it is empty, the
    # chart creates a CA.
    issuerRef: {}
    duration: 2160h
  # Secrets with ca.crt, tls.crt and tls.key, each for the role in its comment.
  secrets:
    node: ""      # node
    gateway: ""   # client
    policies: ""  # operator
    backup: ""    # admin

# A Job applies these at each install and upgrade. A mistake in them fails the command before anything changes.
policies:
  # Policies by name, with the fields of docs/policies.md:
  #   per-user: {algorithm: token_bucket, capacity: 200, refill: 100/m}
  definitions: {}
  # The text of a policy file, which may also have overrides: --set-file policies.file=policies.toml
  file: ""
  # Removes the cluster's other policies, and needs `confirm`. Envoy's counters stay, as `gateway.envoy.escrow` says.
  prune: false
  # Allows changes that forget charges, such as another algorithm.
  confirm: false

node:
  # The text of a settings file: see deploy/node.toml. The chart sets the addresses, the data directory and TLS.
  config: ""
  persistence:
    # Enough for several million keys.
    size: 10Gi
    # Choose SSDs. Empty means the default class.
    storageClass: ""
  # Half of the memory limit goes to shard state. The CPU request fits a small cluster: raise it for production.
  resources:
    requests: {cpu: 200m, memory: 2Gi}
    limits: {memory: 2Gi}
  # A pause between the restarts of a rolling update. Some versions of Kubernetes ignore it; readiness does not need it.
  minReadySeconds: 15
  # Lets an upgrade restart nodes while another is not ready, which can lose the quorum.
  forceRestart: false
  # Lets an upgrade change the CA, or turn TLS on or off, although the new pods cannot talk to the old ones.
  forceTlsChange: false
  # DoNotSchedule leaves a pod pending instead of putting it in the same zone, or on the same machine, as another.
  spread: {zones: ScheduleAnyway, hosts: ScheduleAnyway}
  extraEnv: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

gateway:
  enabled: true
  replicaCount: 2
  # The patterns of the policies that Envoy and forward auth may charge. HTTP callers act under their own tokens.
  allowedPolicies: ["envoy/*"]
  # A Secret whose key `token` replaces the gateway's certificate and `allowedPolicies`. Negative hits need a token
  # with --allow-give-back.
  tokenSecret: ""
  # Serves /v1 to callers without TLS or, if tls.mode is disabled, without a token: they then have an admin's rights. It
  # also allows Envoy's rules with `key_from` without `tls.clientCaSecret`.
  insecure: false
  # TLS on the HTTP and gRPC ports, unless tls.mode is disabled.
  tls:
    enabled: true
    # A Secret with tls.crt and tls.key. If it is empty, the chart or cert-manager creates one.
    secret: ""
    # A Secret with ca.crt. If it is set, callers need a certificate from that CA.
    clientCaSecret: ""
  envoy:
    # Files in the format of envoyproxy/ratelimit, by name. Each is a text or a map.
    config: {}
    # A ConfigMap with such files, to use in place of `config`.
    configMap: ""
    # Answers rules of a second or minute from the leader's memory. A leader's crash then takes 2% of each limit
    # until its window ends.
    escrow: false
    # Also serves these rules at /json on the HTTP port, where callers need no token.
    serveJson: false
  # The text of a file of forward auth rules: see docs/gateway/forward-auth.md. Set its `trusted_proxies`.
  forwardAuthRules: ""
  service:
    type: ClusterIP
    annotations: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}
  spread: {zones: ScheduleAnyway, hosts: ScheduleAnyway}
  extraEnv: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

backup:
  enabled: false
  schedule: "17 3 * * *"
  # The number of backups to keep.
  keep: 7
  persistence:
    # A claim to use in place of a new one. A new one outlives the release.
    existingClaim: ""
    size: 10Gi
    storageClass: ""

# The pods that check and apply policies, save backups, remove nodes and run `helm test`.
jobs:
  # Verifying a backup takes the memory of its largest shard.
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 1Gi}
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

# Each list holds the NetworkPolicy peers that may connect. The chart's own pods always reach the nodes.
networkPolicy:
  enabled: true
  clients:
    - podSelector: {}
  # Envoy's service and forward auth take no token, so list only your proxies and trusted services.
  gatewayClients:
    - podSelector: {}
  monitoring:
    - podSelector: {}
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}

monitoring:
  # These two need the Prometheus Operator. Give them the labels that your Prometheus selects.
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  rules:
    enabled: false
    labels: {}
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}

# These two meet the Pod Security Standard `restricted`, and apply to all pods.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
