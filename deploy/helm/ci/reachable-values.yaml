# Voters that nodes and clients in other Kubernetes clusters can reach.
region: eu
tls:
  source: certManager
  issuerRef: {name: cache-ca, kind: ClusterIssuer}
externalAccess:
  enabled: true
  domain: eu.cache.example.com
  annotations: {service.beta.kubernetes.io/aws-load-balancer-type: nlb}
config:
  failover: {after: 10s}
  tls:
    peer:
      allowed_names: ["*.eu.cache.example.com", "*.us.cache.example.com"]
