# Three nodes, an upstream and a monitoring stack. Needs only Docker:
#   docker compose -f deploy/compose.yaml up
#
#   http://localhost:3000    Grafana, with the dashboards
#   http://localhost:9090    Prometheus, with the alerts
#   http://localhost:16686   Jaeger, with the traces
#
#   docker compose -f deploy/compose.yaml exec node1 holdfast get user/1
#   docker compose -f deploy/compose.yaml stop upstream         reads continue and report the age of their values
#   docker compose -f deploy/compose.yaml kill node1            node2 and node3 keep serving
#   docker compose -f deploy/compose.yaml down --volumes        removes the containers and their data
#
# The first start compiles Holdfast. After a change, use `up --build`.
#
# For evaluation only: traffic between the containers is neither encrypted nor authenticated. Ports are published on
# loopback only.
name: holdfast

x-node: &node
  image: holdfast
  # Built once, by node1.
  pull_policy: never
  command: [holdfastd, --config, /etc/holdfast/holdfastd.yaml]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # On SIGTERM a node transfers leadership and closes its streams within 10 s.
  stop_grace_period: 15s
  restart: unless-stopped

services:
  node1:
    <<: *node
    build: {context: .., dockerfile: deploy/Dockerfile}
    hostname: node1
    environment: &environment
      HOLDFAST__ADVERTISE: "{client: 'node1:7400', peer: 'node1:7401'}"
      OTEL_EXPORTER_OTLP_ENDPOINT: http://jaeger:4317
    ports: ["127.0.0.1:7400:7400"]
    volumes: ["./compose/node:/etc/holdfast:ro", "node1:/var/lib/holdfast"]

  node2:
    <<: *node
    hostname: node2
    environment:
      <<: *environment
      HOLDFAST__ADVERTISE: "{client: 'node2:7400', peer: 'node2:7401'}"
    ports: ["127.0.0.1:7410:7400"]
    volumes: ["./compose/node:/etc/holdfast:ro", "node2:/var/lib/holdfast"]

  node3:
    <<: *node
    hostname: node3
    environment:
      <<: *environment
      HOLDFAST__ADVERTISE: "{client: 'node3:7400', peer: 'node3:7401'}"
    ports: ["127.0.0.1:7420:7400"]
    volumes: ["./compose/node:/etc/holdfast:ro", "node3:/var/lib/holdfast"]

  # The upstream for `user/*`.
  upstream:
    image: docker.io/library/nginx:1.29-alpine
    volumes: ["./compose/upstream.conf:/etc/nginx/conf.d/default.conf:ro"]

  prometheus:
    image: docker.io/prom/prometheus:v3.7.3
    command: [--config.file=/etc/prometheus/prometheus.yaml, --storage.tsdb.path=/prometheus]
    ports: ["127.0.0.1:9090:9090"]
    # Mounted from the chart, because the symbolic links in ./monitoring would not resolve inside a container.
    volumes:
      - ./monitoring/prometheus.yaml:/etc/prometheus/prometheus.yaml:ro
      - ./helm/holdfast/files/rules.yaml:/etc/prometheus/rules.yaml:ro

  grafana:
    image: docker.io/grafana/grafana:12.3.1
    environment:
      # No login: anyone who can reach Grafana has access.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Editor
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /dashboards/overview.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./compose/grafana/datasources.yaml:/etc/grafana/provisioning/datasources/holdfast.yaml:ro
      - ./compose/grafana/dashboards.yaml:/etc/grafana/provisioning/dashboards/holdfast.yaml:ro
      - ./helm/holdfast/files/dashboards:/dashboards:ro

  # Keeps the traces in memory.
  jaeger:
    image: docker.io/jaegertracing/jaeger:2.11.0
    ports: ["127.0.0.1:16686:16686"]

volumes:
  node1:
  node2:
  node3:
