# The defaults install three voters that require a generated token, without TLS. Set `image` to your own.
# Unknown and conflicting values are rejected.

# Read only by a parent chart, for `condition: holdfast.enabled`.
enabled: true

# Number of voters: 1, 3, 5 or 7. Three tolerate one failure, five tolerate two, and one tolerates none.
# 0 installs only learners, which join the voters listed in `peers`. With `peers`, this is the release's share of
# the voters, and may be even. With placement (see `config`), any number from `config.cluster.replicas` to 64.
replicaCount: 3
# Region of the voters. Responses report it.
region: ""

# Learners replicate all data and never vote. Use them for local reads in another region, where a voter would slow down
# every write. Each region gets a StatefulSet and a Service, and may override the voters' `resources`, `nodeSelector`,
# `tolerations`, `affinity` and `topologySpreadConstraints`, and set a `zone`. `role: voter` promotes a region after the
# voters are lost; see docs/kubernetes.md.
#   learners:
#     - region: us-east
#       replicaCount: 2
#       nodeSelector: {topology.kubernetes.io/region: us-east}
# With `config.upstreams.NAME.fetch_from: region`, their HTTP proxies call the origin's endpoint in their own region.
learners: []

# Contents of holdfastd.yaml, such as upstreams, policies, auth and limits; see `holdfastd default-config`. Templates
# such as "{{ .Release.Namespace }}" are expanded, and a request body's escapes, such as {{key}, are kept.
# The chart sets and rejects `listen`, `advertise`, `storage.engine`, all of `node` except `zone`, and `cluster.expect`
# unless there are `peers`.
# Changes to upstreams, policy_defaults, policies, secrets, tls, auth, limits, logging, drain, doors, failover,
# cluster.expect, cluster.discover, cluster.max_feature_level and storage.max_bytes are reloaded about a minute after an
# upgrade. Any other change causes a rolling restart.
# `cluster.max_feature_level` keeps an upgrade reversible; see "Upgrade" in docs/kubernetes.md.
# Placement keeps each shard on some of the nodes, so that more nodes store more. It needs `persistence`.
#   config:
#     cluster:
#       shards: 25         # fixed at the install; plan two or three per node at the largest size
#       slot_rule: redis
#       replicas: 3        # voters per shard: all (default), 3 or 5
#       region_copies: 1   # least copies of each shard in each region
#       move_rate: 64MiB   # per second and receiving node
# `replicas` and `region_copies` apply when the cluster forms. Change them later with `holdfast placement set`, and here too.
config: {}

# With placement, a node takes its zone from its pod's label topology.kubernetes.io/zone, which Kubernetes sets from 1.35
# on. For earlier versions, this adds an init container that copies the label from the pod's machine, and roles that let
# `serviceAccount` read machines and patch the release's pods.
zoneLookup:
  enabled: false
  # Any image with sh and kubectl that runs as an unprivileged user.
  image: ""

# Hooks that fail an install, upgrade or rollback before it changes anything. Helm's `--no-hooks` skips them once.
checks:
  # Runs `holdfastd check-config` on the new configuration.
  config: true
  # Refuses to remove the pod of a voter that is still a member. With placement, moves its replicas and removes the member.
  # It also checks each sync of Argo CD, and a rollback if the revision that it returns to had this set.
  scaleDown: true
  # How long that hook waits for replicas to move. Helm's own --timeout applies too.
  scaleDownTimeout: 24h
  # Rejects changes to fields that Kubernetes cannot change. This is no hook, so `--no-hooks` does not skip it.
  immutable: true

# Credentials that `config` refers to, for upstreams (`${secret:NAME}`) and clients (`tokens: [NAME]`). Each is a key of
# an existing Kubernetes Secret. The whole Secret is mounted, so using another of its keys or changing a value needs no
# restart.
#   secrets:
#     profiles_token: {name: upstream-credentials, key: profiles}
secrets: {}

# A token with all permissions, for hooks, backups and your first clients. Define other clients in `config.auth`.
token:
  # auto: true for a new release, while an installed one keeps what it has. Argo CD and `helm template` cannot see an
  # installed release, so there it means true.
  # false, without TLS or `config.auth`: anything in the pod network can read and write all data.
  enabled: auto
  # A Secret with the key `token`. Default: a Job creates the Secret FULLNAME-token, which outlives the release.
  existingSecret: ""

tls:
  # none: no TLS.
  # certManager: cert-manager issues all certificates.
  # secrets: use existing certificates.
  # With TLS, clients always need credentials. The chart's jobs use the certificate of the client `operator`.
  source: none
  # Issuer for `source: certManager`. Without a name, the chart creates a CA for this release.
  issuerRef:
    name: ""
    kind: Issuer
    group: cert-manager.io
  # More names for the client certificate of `source: certManager`, such as that of a load balancer.
  extraDnsNames: []
  # Secret names for `source: secrets`. Each holds tls.crt, tls.key and ca.crt. README.md lists the DNS names that the
  # certificates need.
  secrets:
    client: ""
    peer: ""
    operator: ""

persistence:
  # false: keep data in memory only. A restarted node copies it from the others, as long as a quorum stays up.
  enabled: true
  # To change it later, see "Grow the volumes" in docs/kubernetes.md.
  size: 10Gi
  # Annotations and labels of the claims. They cannot change after the install.
  annotations: {}
  labels: {}
  # "" selects the default storage class. "-" selects none, to bind volumes that you created.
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
# Default: prefer an even spread over zones. A constraint without a labelSelector gets that of its StatefulSet.
topologySpreadConstraints: []
priorityClassName: ""

podAnnotations: {}
podLabels: {}
# Each key replaces a default of all pods, and "" or null removes one. The defaults meet the standard `restricted`:
#   {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch,
#    seccompProfile: {type: RuntimeDefault}}
# OpenShift assigns the IDs itself: {runAsUser: "", runAsGroup: "", fsGroup: ""}
podSecurityContext: {}
# The same for the containers: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
securityContext: {}

# The nodes do not call the Kubernetes API, so the account needs no permissions, except those that `zoneLookup` adds.
serviceAccount:
  create: false
  # Default: the release's full name if it is created, otherwise the namespace's default account.
  name: ""
  annotations: {}
  # Mounts the account's token in the nodes' pods, for sidecars.
  automount: false

# Passed to the pods or the StatefulSets as they are.
runtimeClassName: ""
schedulerName: ""
dnsPolicy: ""
dnsConfig: {}
hostAliases: []
terminationGracePeriodSeconds: 60
updateStrategy: {}

# Pods of hooks, `helm test`, the token, backup, restore and recovery. Restore and recovery use the node's `resources`.
jobs:
  podAnnotations: {}
  podLabels: {}
  # Default: requests of 10m and 32Mi, and a limit of 128Mi.
  resources: {}

# The Service that applications connect to. It also has the port of each entry in `config.proxies`.
service:
  type: ClusterIP
  # Allows NodePort or LoadBalancer without authentication. Anyone who reaches it can read and write all data.
  allowUnauthenticated: false
  annotations: {}
  # Also serve the Redis protocol, on port 6379. Sentinel and cluster clients are sent to the pods' own names, so with
  # `externalAccess` each pod's Service has this port too.
  redis: false
  # Fixed node ports for the client port and for Redis, with the type NodePort or LoadBalancer. They apply to the voters'
  # Service, or to the first region's if there are no voters. Default: Kubernetes assigns them.
  nodePort: ""
  redisNodePort: ""
  labels: {}
  externalTrafficPolicy: ""
  trafficDistribution: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  # These two apply to all Services. An IPv6-only cluster needs `ipFamilies: [IPv6]`.
  ipFamilies: []
  ipFamilyPolicy: ""

# An Ingress for REST and gRPC on the client port, and for proxies. It never routes to the admin port. See docs/kubernetes.md.
ingress:
  enabled: false
  className: ""
  annotations: {}
  labels: {}
  # `paths` defaults to the one shown.
  #   hosts: [{host: cache.example.com, paths: [{path: /, pathType: Prefix}]}]
  # A host with `proxy` routes to that entry of `config.proxies` instead of the client port.
  #   hosts: [{host: api.example.com, proxy: api}]
  hosts: []
  #   tls: [{secretName: cache-ingress, hosts: [cache.example.com]}]
  tls: []
  # Allows an Ingress without authentication. Anyone who gets through it can read and write all data.
  allowUnauthenticated: false

# The IP address that nodes listen on. Default: "::" if `service` asks for IPv6 or dual-stack, otherwise 0.0.0.0.
listenAddress: ""
# The cluster's DNS domain, for the names in certificates.
clusterDomain: cluster.local

# Creates a Service for each pod, so that nodes and clients in other Kubernetes clusters can reach it as POD.DOMAIN. The
# Services are annotated for external-dns; without it, create the DNS records yourself. Requires TLS.
externalAccess:
  enabled: false
  domain: ""
  type: LoadBalancer
  annotations: {}
  loadBalancerClass: ""
  loadBalancerSourceRanges: []

# Peer addresses of voters outside this release: [holdfast-0.eu.example.com:7401]. If this release has voters too, set
# `config.cluster.expect` to the total. Pod names must be unique across the releases.
peers: []

networkPolicy:
  # Restricts the peer port to this release. With `externalAccess` the port is open, and peers need a certificate.
  enabled: true
  # Sources allowed to reach the ports that serve data, as in `from` of a NetworkPolicy. Default: all.
  clients: []
  # Additional sources for the admin port, such as Prometheus, in the same form. While this is unset and other values ask
  # for scraping, the admin port stays open to all; [] restricts it to `clients`. See docs/kubernetes.md.
  #   monitoring: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]

  # Sources outside this release that may reach the peer port, in the same form. Also applies with `externalAccess`.
  peers: []

podDisruptionBudget:
  enabled: true
  # At most 1 with placement, where any two pods may be voters of one shard.
  maxUnavailable: 1

probes:
  # Readiness probe. http: /readyz. grpc: the health service on the client port; it cannot be combined with TLS, which
  # the kubelet does not support in gRPC probes.
  type: http
  # Opening a large data directory takes time.
  startup: {periodSeconds: 10, failureThreshold: 90}
  # Does not depend on a leader, a quorum or an upstream, because a restart would not restore them.
  liveness: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
  # Before Kubernetes 1.34, `initialDelaySeconds` is at least 30, which paces a rolling restart.
  readiness: {periodSeconds: 5, timeoutSeconds: 3, failureThreshold: 2}

# serviceMonitor and prometheusRule need the Prometheus operator. Set `labels` to match the selectors of your Prometheus
# and Grafana.
metrics:
  serviceMonitor:
    enabled: false
    # Default: the release's namespace. In another one, with TLS, `tlsConfig.ca` must name a copy of the CA there.
    namespace: ""
    interval: 15s
    # At most `interval`. Default: that of Prometheus.
    scrapeTimeout: ""
    labels: {}
    # Applied after the chart's own rule, which sets `job`. The alerts need a job whose name contains `holdfast`.
    relabelings: []
    metricRelabelings: []
    # With TLS, each key replaces one of the chart's (`ca` and `serverName`), and "" removes one.
    tlsConfig: {}
  prometheusRule:
    enabled: false
    labels: {}
    # Labels of every alert, for routing in Alertmanager. They replace an alert's own labels of the same name.
    additionalRuleLabels: {}
  dashboards:
    enabled: false
    labels: {grafana_dashboard: "1"}

# In a checkout, these two are placeholders, which the chart never pulls. A released chart names its own image.
image:
  registry: ghcr.io
  repository: holdfast/holdfast
  # Default: the chart's appVersion. The image must be of release 0.1.4 or later, and 0.2.0 to generate the token.
  tag: ""
  # sha256:...; overrides the tag.
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

global:
  # Overrides image.registry for all charts of an umbrella chart.
  imageRegistry: ""
  imagePullSecrets: []

# Neither name can change after the install.
nameOverride: ""
fullnameOverride: ""
commonLabels: {}
commonAnnotations: {}
# A variable replaces one of the chart's that has the same name.
extraEnv: []
extraEnvFrom: []
extraInitContainers: []
extraContainers: []
extraArgs: []
extraVolumes: []
extraVolumeMounts: []
# Additional manifests. Templates in them are expanded.
extraObjects: []

# A CronJob that saves verified snapshots to a volume. docs/kubernetes.md has this and the following procedures.
backup:
  enabled: false
  schedule: "0 3 * * *"
  timeZone: ""
  # Number of snapshots to keep. The volume needs room for one more.
  keep: 7
  activeDeadlineSeconds: 21600
  # A claim that no other release saves to. Default: the chart creates one, which outlives the release.
  existingClaim: ""
  size: 30Gi
  # As in `persistence`.
  storageClass: ""

# Stops all nodes and keeps their volumes.
suspend: false

# Stops all nodes and restores a snapshot into the first voter's empty volume.
restore:
  # A file on the backup volume, such as latest.snap.
  snapshot: ""
  # The claim that holds it. Default: that of `backup`.
  existingClaim: ""
  # Reshards and places the snapshot as `config.cluster` says, so that no volume holds more than its share.
  spread: false
  # The volume for that conversion: three times the snapshot, in `backup.storageClass`. Default: `backup.size`.
  scratchSize: ""

# After a permanent loss of quorum: stops all nodes and rebuilds the cluster from one surviving voter or learner.
recovery:
  pod: ""
  # Only reports what that pod has and what may be lost.
  dryRun: false
