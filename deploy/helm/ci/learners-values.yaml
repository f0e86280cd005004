# Learners in a separate Kubernetes cluster. Their voters are in reachable-values.yaml.
replicaCount: 0
peers:
  - holdfast-0.eu.cache.example.com:7401
  - holdfast-1.eu.cache.example.com:7401
  - holdfast-2.eu.cache.example.com:7401
learners:
  - {region: us, replicaCount: 2}
tls:
  source: certManager
  issuerRef: {name: cache-ca, kind: ClusterIssuer}
externalAccess: {enabled: true, domain: us.cache.example.com}
config:
  failover: {after: 10s}
  tls:
    peer:
      allowed_names: ["*.eu.cache.example.com", "*.us.cache.example.com"]
