# The chart's default values in release 0.1.4.
enabled: true
replicaCount: 3
region: ""
learners: []
config: {}
zoneLookup:
  enabled: false
  image: ""
checks:
  config: true
  scaleDown: true
  scaleDownTimeout: 24h
  immutable: true
secrets: {}
tls:
  source: none
  issuerRef:
    name: ""
    kind: Issuer
    group: cert-manager.io
  extraDnsNames: []
  secrets:
    client: ""
    peer: ""
    operator: ""
persistence:
  enabled: true
  size: 10Gi
  annotations: {}
  labels: {}
  storageClass: ""
  retentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
resources:
  requests:
    cpu: 250m
    memory: 2Gi
  limits:
    memory: 2Gi
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
podSecurityContext: {}
securityContext: {}
serviceAccount:
  create: false
  name: ""
  annotations: {}
  automount: false
runtimeClassName: ""
schedulerName: ""
dnsPolicy: ""
dnsConfig: {}
hostAliases: []
terminationGracePeriodSeconds: 60
updateStrategy: {}
jobs:
  podAnnotations: {}
  podLabels: {}
  resources: {}
service:
  type: ClusterIP
  annotations: {}
  redis: false
  nodePort: ""
  redisNodePort: ""
  labels: {}
  externalTrafficPolicy: ""
  trafficDistribution: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  ipFamilies: []
  ipFamilyPolicy: ""
ingress:
  enabled: false
  className: ""
  annotations: {}
  labels: {}
  hosts: []
  tls: []
  allowUnauthenticated: false
listenAddress: ""
clusterDomain: cluster.local
externalAccess:
  enabled: false
  domain: ""
  type: LoadBalancer
  annotations: {}
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
peers: []
networkPolicy:
  enabled: true
  clients: []
  peers: []
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1
probes:
  type: http
  startup: {periodSeconds: 10, failureThreshold: 90}
  liveness: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
  readiness: {periodSeconds: 5, timeoutSeconds: 3, failureThreshold: 2}
metrics:
  serviceMonitor:
    enabled: false
    namespace: ""
    interval: 15s
    scrapeTimeout: ""
    labels: {}
    relabelings: []
    metricRelabelings: []
    tlsConfig: {}
  prometheusRule:
    enabled: false
    labels: {}
    additionalRuleLabels: {}
  dashboards:
    enabled: false
    labels: {grafana_dashboard: "1"}
image:
  registry: ghcr.io
  repository: holdfast/holdfast
  tag: ""
  digest: ""
  version: ""
  pullPolicy: IfNotPresent
  pullSecrets: []
global:
  imageRegistry: ""
  imagePullSecrets: []
nameOverride: ""
fullnameOverride: ""
commonLabels: {}
commonAnnotations: {}
extraEnv: []
extraEnvFrom: []
extraInitContainers: []
extraContainers: []
extraArgs: []
extraVolumes: []
extraVolumeMounts: []
extraObjects: []
backup:
  enabled: false
  schedule: "0 3 * * *"
  timeZone: ""
  keep: 7
  activeDeadlineSeconds: 21600
  existingClaim: ""
  size: 30Gi
  storageClass: ""
suspend: false
restore:
  snapshot: ""
  existingClaim: ""
  spread: false
  scratchSize: ""
recovery:
  pod: ""
  dryRun: false
