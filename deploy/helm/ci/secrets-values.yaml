# Five voters, with certificates and tokens from existing Secrets, an Ingress and a central Prometheus.
replicaCount: 5
tls:
  source: secrets
  secrets: {client: cache-client, peer: cache-peer, operator: cache-operator}
token: {existingSecret: cache-tokens}
secrets:
  jobs_token: {name: cache-tokens, key: jobs}
  jobs_token_next: {name: cache-tokens, key: jobs-next}
  orders_token: {name: upstreams, key: orders}
config:
  tls:
    # While clients migrate to TLS.
    client: {mode: permissive}
  auth:
    clients:
      jobs: {tokens: [jobs_token, jobs_token_next], read: ["*"], write: ["job/*"], rate: 500/s}
    public: {read: ["public/*"]}
  upstreams:
    orders:
      http:
        url: https://orders.{{ .Release.Namespace }}.svc/{key}
        headers: {x-api-key: "${secret:orders_token}"}
  policies:
    - {match: "order/*", upstream: orders}
ingress:
  enabled: true
  className: nginx
  annotations: {nginx.ingress.kubernetes.io/backend-protocol: HTTPS}
  hosts: [{host: cache.example.com}]
  tls: [{secretName: cache-ingress, hosts: [cache.example.com]}]
metrics:
  serviceMonitor:
    enabled: true
    namespace: monitoring
    scrapeTimeout: 5s
    relabelings: [{sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: machine}]
    metricRelabelings: [{sourceLabels: [__name__], regex: process_.*, action: drop}]
    tlsConfig: {ca: {configMap: {name: cache-ca, key: ca.crt}}}
