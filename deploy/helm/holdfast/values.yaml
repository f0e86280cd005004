# `helm install holdfast deploy/helm/holdfast` works without any of these: three voters, open to the pod network.
# Unknown and contradicting values are refused.

# Voters agree on every write. 3 bear the loss of one, 5 of two; 1 bears none.
# 0: a release of learners only, whose voters are elsewhere (`peers`).
replicaCount: 3
# Where the voters are; answers say it.
region: ""

# Learners hold everything and never vote: reads near to applications in another region, where a voter would slow down
# each write. One StatefulSet and one Service for each region. A region may have its own `resources`, `nodeSelector`,
# `tolerations` and `affinity`; what it does not say is as for the voters.
#   learners:
#     - region: us-east
#       replicaCount: 2
#       nodeSelector: {topology.kubernetes.io/region: us-east}
learners: []

# holdfastd.yaml: upstreams, policies, auth and limits, as `holdfastd default-config` explains them. Templates such as
# "{{ .Release.Namespace }}" are filled in. Names, ports and members are the chart's to say, here they are refused.
# Upstreams, policies, secrets, tls, auth, limits, logging, drain and doors are taken over without a restart, about a
# minute after an upgrade. A change of anything else restarts the nodes, one after the other.
config: {}

# Credentials that `config` names: of upstreams (`${secret:NAME}`) and of clients (`tokens: [NAME]`). Each is a key of a
# Kubernetes Secret that exists. All of that Secret is mounted: another key of it needs no restart, nor does a new value.
#   secrets:
#     profiles_token: {name: upstream-credentials, key: profiles}
secrets: {}

tls:
  # none: everybody in the pod network may read and write. certManager: cert-manager issues all certificates.
  # secrets: they exist. With TLS, clients need credentials (`config.auth`); one is there, the operator's certificate.
  source: none
  # certManager: who issues. Without a name it is a CA of the release's own.
  issuerRef:
    name: ""
    kind: Issuer
    group: cert-manager.io
  # secrets: their names. Each has tls.crt, tls.key and ca.crt. README.md says which names the certificates need.
  secrets:
    client: ""
    peer: ""
    operator: ""

persistence:
  # false: nodes keep everything in memory only. One that starts again gets it from the others, as long as a quorum stays.
  enabled: true
  size: 10Gi
  # "" is the cluster's default.
  storageClass: ""
  # What becomes of the volumes. Retain or Delete.
  retentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain

# Half of the memory limit is for values. Without a limit it is half of the machine's memory.
resources:
  requests:
    cpu: 250m
    memory: 2Gi
  limits:
    memory: 2Gi

nodeSelector: {}
tolerations: []
# Default: nodes of a group on different machines, if there are enough.
affinity: {}

# Where applications connect.
service:
  type: ClusterIP
  annotations: {}
  # Also for clients of Redis, on port 6379.
  redis: false

# A Service for each pod, so that nodes and clients in other Kubernetes clusters reach it, as POD.DOMAIN. external-dns reads
# the annotation that makes these names; without it, make them yourself. Needs TLS.
externalAccess:
  enabled: false
  domain: ""
  type: LoadBalancer
  annotations: {}

# Peer addresses of voters outside of this release, with `replicaCount: 0`: [holdfast-0.eu.example.com:7401]
peers: []

networkPolicy:
  # Only nodes of this release reach the peer port; with `externalAccess` everybody does, and needs a certificate.
  enabled: true
  # Who reaches the client port, as `from` of a NetworkPolicy. Default: everybody.
  clients: []
  # Additional sources for the admin port, such as Prometheus, in the same form. The admin port is open to all pods only while
  # both lists are empty.
  monitoring: []

podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

probes:
  # How it is asked whether a node can answer reads. http: /readyz. grpc: the health service of the client port; not with
  # TLS, which the kubelet does not speak there.
  type: http
  # Opening a large data directory takes time.
  startup: {periodSeconds: 10, failureThreshold: 90}
  # Needs neither leader nor quorum nor upstream: a restart would not bring them back.
  liveness: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
  readiness: {periodSeconds: 5, timeoutSeconds: 3, failureThreshold: 2}

# Both resources need the Prometheus operator; `labels` are those that your Prometheus and Grafana select.
metrics:
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
  dashboards:
    enabled: false
    labels: {grafana_dashboard: "1"}

image:
  registry: ghcr.io
  repository: holdfast/holdfast
  # Default: the chart's appVersion.
  tag: ""
  # sha256:…; counts instead of the tag.
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

global:
  # Instead of image.registry, for all charts of an umbrella chart.
  imageRegistry: ""

fullnameOverride: ""
commonLabels: {}
extraEnv: []
extraArgs: []
extraVolumes: []
extraVolumeMounts: []
# Whole manifests; templates in them are filled in.
extraObjects: []

# When a quorum is lost for good: the voter that is to go on alone. README.md says how.
recovery:
  pod: ""
