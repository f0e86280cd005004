# Two of five voters. Releases in two other Kubernetes clusters have the others.
fullnameOverride: holdfast-eu
replicaCount: 2
region: eu
peers:
  - holdfast-us-0.us.cache.example.com:7401
  - holdfast-us-1.us.cache.example.com:7401
  - holdfast-ap-0.ap.cache.example.com:7401
tls:
  source: certManager
  issuerRef: {name: cache-ca, kind: ClusterIssuer}
externalAccess: {enabled: true, domain: eu.cache.example.com}
config:
  cluster: {expect: 5, leader_regions: [eu, us]}
  tls:
    peer:
      allowed_names: ["*.eu.cache.example.com", "*.us.cache.example.com", "*.ap.cache.example.com"]
