# The defaults install three voters without TLS or authentication, open to the pod network.
# Unknown and conflicting values are rejected.

# Number of voters: 1, 3, 5 or 7. Three tolerate one failure, five tolerate two, and one tolerates none.
# 0 installs only learners, which join the voters listed in `peers`.
replicaCount: 3
# Region of the voters. Responses report it.
region: ""

# Learners replicate all data and never vote. Use them for local reads in another region, where a voter would slow down
# every write. Each region gets a StatefulSet and a Service, and may override the voters' `resources`, `nodeSelector`,
# `tolerations` and `affinity`.
#   learners:
#     - region: us-east
#       replicaCount: 2
#       nodeSelector: {topology.kubernetes.io/region: us-east}
learners: []

# Contents of holdfastd.yaml, such as upstreams, policies, auth and limits; see `holdfastd default-config`. Templates
# such as "{{ .Release.Namespace }}" are expanded. The chart sets node names, ports and members, and rejects them here.
# Changes to upstreams, policy_defaults, policies, secrets, tls, auth, limits, logging, drain and doors are reloaded
# about a minute after an upgrade. Any other change causes a rolling restart.
config: {}

# Credentials that `config` refers to, for upstreams (`${secret:NAME}`) and clients (`tokens: [NAME]`). Each is a key of
# an existing Kubernetes Secret. The whole Secret is mounted, so using another of its keys or changing a value needs no
# restart.
#   secrets:
#     profiles_token: {name: upstream-credentials, key: profiles}
secrets: {}

tls:
  # none: no TLS; anything in the pod network can read and write.
  # certManager: cert-manager issues all certificates.
  # secrets: use existing certificates.
  # With TLS, clients need credentials (`config.auth`). The chart defines one client, `operator`.
  source: none
  # Issuer for `source: certManager`. Without a name, the chart creates a CA for this release.
  issuerRef:
    name: ""
    kind: Issuer
    group: cert-manager.io
  # Secret names for `source: secrets`. Each holds tls.crt, tls.key and ca.crt. README.md lists the DNS names that the
  # certificates need.
  secrets:
    client: ""
    peer: ""
    operator: ""

persistence:
  # false: keep data in memory only. A restarted node copies it from the others, as long as a quorum stays up.
  enabled: true
  size: 10Gi
  # "" selects the default storage class.
  storageClass: ""
  # What happens to the volumes when the release is deleted or scaled down: Retain or Delete.
  retentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain

# A node sizes its budgets to fit the memory limit, or the machine's memory if there is none. Half is for values.
resources:
  requests:
    cpu: 250m
    memory: 2Gi
  limits:
    memory: 2Gi

nodeSelector: {}
tolerations: []
# Default: prefer a different machine for each voter, and for each learner of a region.
affinity: {}

# The Service that applications connect to.
service:
  type: ClusterIP
  annotations: {}
  # Also serve the Redis protocol, on port 6379.
  redis: false

# Creates a Service for each pod, so that nodes and clients in other Kubernetes clusters can reach it as POD.DOMAIN. The
# Services are annotated for external-dns; without it, create the DNS records yourself. Requires TLS.
externalAccess:
  enabled: false
  domain: ""
  type: LoadBalancer
  annotations: {}

# Peer addresses of voters outside this release, for `replicaCount: 0`: [holdfast-0.eu.example.com:7401]
peers: []

networkPolicy:
  # Restricts the peer port to this release. With `externalAccess` the port is open, and peers need a certificate.
  enabled: true
  # Sources allowed to reach the ports that serve data, as in `from` of a NetworkPolicy. Default: all.
  clients: []
  # Additional sources for the admin port, such as Prometheus, in the same form. The admin port is open to all pods only while
  # both lists are empty.
  monitoring: []

podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

probes:
  # Readiness probe. http: /readyz. grpc: the health service on the client port; it cannot be combined with TLS, which
  # the kubelet does not support in gRPC probes.
  type: http
  # Opening a large data directory takes time.
  startup: {periodSeconds: 10, failureThreshold: 90}
  # Does not depend on a leader, a quorum or an upstream, because a restart would not restore them.
  liveness: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
  readiness: {periodSeconds: 5, timeoutSeconds: 3, failureThreshold: 2}

# serviceMonitor and prometheusRule need the Prometheus operator. Set `labels` to match the selectors of your Prometheus
# and Grafana.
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
  # sha256:...; overrides the tag.
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

global:
  # Overrides image.registry for all charts of an umbrella chart.
  imageRegistry: ""

fullnameOverride: ""
commonLabels: {}
extraEnv: []
extraArgs: []
extraVolumes: []
extraVolumeMounts: []
# Additional manifests. Templates in them are expanded.
extraObjects: []

# After a permanent loss of quorum: the surviving voter to rebuild the cluster from. See README.md.
recovery:
  pod: ""
