# A small cluster without volumes or authentication, for a test environment.
replicaCount: 1
persistence: {enabled: false}
probes: {type: grpc}
networkPolicy: {enabled: false}
podDisruptionBudget: {enabled: false}
config:
  cluster: {shards: 4}
  memory: {max_bytes: 256MiB}
  storage: {log_keep_entries: 1000000}
token: {enabled: false}
