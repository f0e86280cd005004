# Three voters in eu-west, two learners near the applications in us-east, TLS, one upstream, alerts.
region: eu-west
nodeSelector: {topology.kubernetes.io/region: eu-west}
learners:
  - region: us-east
    replicaCount: 2
    nodeSelector: {topology.kubernetes.io/region: us-east}

# cert-manager issues the node and operator certificates.
tls: {source: certManager}

# Create first: kubectl create secret generic cache-credentials --from-file=profiles=FILE --from-file=web=FILE
secrets:
  profiles_token: {name: cache-credentials, key: profiles}
  web_token: {name: cache-credentials, key: web}

config:
  # Keep serving and refreshing values in us-east if eu-west is lost.
  failover: {after: 10s}
  upstreams:
    profiles:
      http:
        url: https://api.example.com/users/{1}
        headers: {authorization: "Bearer ${secret:profiles_token}"}
  policies:
    - {match: "user/*/profile", upstream: profiles, ttl: 60s, stale_if_error: forever}
  auth:
    clients:
      web: {tokens: [web_token], read: ["user/*"]}

persistence: {size: 50Gi}
backup: {enabled: true, keep: 3, size: 200Gi}
resources:
  requests: {cpu: "1", memory: 8Gi}
  limits: {memory: 8Gi}

metrics:
  serviceMonitor: {enabled: true}
  prometheusRule: {enabled: true}
  dashboards: {enabled: true}
