# Three nodes and the gateway on one machine, for trying Quorate and for development:
#
#   docker compose -f deploy/compose.yaml up -d --wait
#   curl -d '{"policy": "per-user", "key": "alice"}' http://127.0.0.1:8080/v1/check
#
# `--profile backup` adds daily backups, and `--profile full` also Prometheus, Grafana and Envoy. Nothing here uses TLS
# or authentication, so ports are published only on loopback. docs/operations/docker.md has the details.

x-restricted: &restricted
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped

x-quorate: &quorate
  <<: *restricted
  image: ${QUORATE_IMAGE:-quorate}
  pull_policy: never
  stop_grace_period: 30s

x-endpoints: &endpoints node1:7600,node2:7600,node3:7600

x-node-environment: &node-environment
  QUORATE_INITIAL_MEMBERS: *endpoints
  QUORATE_REJOIN: "true"
  QUORATE_INSECURE: "true"
  # Other containers call http://node1:8080, http://node2:8080 and http://node3:8080.
  QUORATE_HTTP: 0.0.0.0:8080
  # The default is half of the machine's memory, which three nodes cannot all have.
  QUORATE_MEMORY_STATE_BYTES: 256MiB
  # For `docker compose exec node1 quorate`.
  QUORATE_ENDPOINTS: *endpoints

services:
  node1:
    <<: *quorate
    # Builds the image for all services, unless it exists.
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    environment:
      <<: *node-environment
      QUORATE_ADVERTISE: node1:7600
    volumes: ["node1:/var/lib/quorate"]

  node2:
    <<: *quorate
    environment:
      <<: *node-environment
      QUORATE_ADVERTISE: node2:7600
    volumes: ["node2:/var/lib/quorate"]

  node3:
    <<: *quorate
    environment:
      <<: *node-environment
      QUORATE_ADVERTISE: node3:7600
    volumes: ["node3:/var/lib/quorate"]

  # Applies the policy file at each `up`, and exits.
  policies:
    <<: *quorate
    command: [quorate, policy, apply, --file=/etc/quorate/policies.toml]
    environment:
      QUORATE_ENDPOINTS: *endpoints
    volumes: ["${QUORATE_POLICIES:-./starter-policies.toml}:/etc/quorate/policies.toml:ro"]
    depends_on:
      node1: {condition: service_healthy}
      node2: {condition: service_healthy}
      node3: {condition: service_healthy}
    healthcheck: {disable: true}
    restart: "no"

  gateway:
    <<: *quorate
    command: [quorate-gateway]
    # It waits up to 45 s with Envoy's reports, if the cluster is down.
    stop_grace_period: 70s
    environment:
      QUORATE_ENDPOINTS: *endpoints
      RUNTIME_ROOT: /etc/quorate
      RUNTIME_SUBDIRECTORY: envoy
      RUNTIME_WATCH_ROOT: "false"
      QUORATE_GATEWAY_RETRY_AFTER: "true"
      # Calls through a published port come from the network of the containers, and not from loopback.
      QUORATE_GATEWAY_INSECURE: "true"
    volumes: ["./compose/ratelimit:/etc/quorate/envoy/config:ro"]
    ports:
      - 127.0.0.1:${QUORATE_HTTP_PORT:-8080}:8080
      - 127.0.0.1:${QUORATE_GRPC_PORT:-8081}:8081
    depends_on:
      policies: {condition: service_completed_successfully}

  # Takes a backup when it starts and then at each interval, and keeps the newest ones.
  backup:
    <<: *quorate
    profiles: [backup, full]
    command:
      - quorate
      - snapshot
      - save
      - --every=${QUORATE_BACKUP_EVERY:-24h}
      - --keep=${QUORATE_BACKUP_KEEP:-7}
      - /var/lib/quorate
    environment:
      QUORATE_ENDPOINTS: *endpoints
    volumes: ["backups:/var/lib/quorate"]
    depends_on:
      policies: {condition: service_completed_successfully}
    # The image's health check is for servers, and `up --wait` fails for a running service that disables it.
    healthcheck:
      test: [CMD, quorate, --version]

  prometheus:
    <<: *restricted
    profiles: [full]
    image: prom/prometheus:v3.5.0
    volumes:
      - ./compose/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./prometheus/alerts.yaml:/etc/prometheus/alerts.yaml:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]

  grafana:
    <<: *restricted
    profiles: [full]
    image: grafana/grafana:12.1.0
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/quorate.json
    tmpfs: [/tmp]
    volumes:
      - ./compose/grafana-datasource.yaml:/etc/grafana/provisioning/datasources/prometheus.yaml:ro
      - ./compose/grafana-dashboards.yaml:/etc/grafana/provisioning/dashboards/quorate.yaml:ro
      - ./grafana/quorate.json:/etc/grafana/dashboards/quorate.json:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]

  envoy:
    <<: *restricted
    profiles: [full]
    image: envoyproxy/envoy:v1.35.0
    # The image's own entry point starts as root, and needs capabilities to drop its rights.
    user: "65532:65532"
    entrypoint: [envoy, --config-path, /etc/envoy/envoy.yaml, --disable-hot-restart]
    command: [--log-level, warning]
    volumes: ["./compose/envoy.yaml:/etc/envoy/envoy.yaml:ro"]
    ports: ["127.0.0.1:${ENVOY_PORT:-10000}:10000"]

volumes:
  node1:
  node2:
  node3:
  backups:
  prometheus:
  grafana:
