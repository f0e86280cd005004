# The chart's default values in release d655ef6.
replicaCount: 3
region: ""
learners: []
config: {}
secrets: {}
tls:
  source: none
  issuerRef:
    name: ""
    kind: Issuer
    group: cert-manager.io
  secrets:
    client: ""
    peer: ""
    operator: ""
persistence:
  enabled: true
  size: 10Gi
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
service:
  type: ClusterIP
  annotations: {}
  redis: false
externalAccess:
  enabled: false
  domain: ""
  type: LoadBalancer
  annotations: {}
peers: []
networkPolicy:
  enabled: true
  clients: []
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
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []
global:
  imageRegistry: ""
fullnameOverride: ""
commonLabels: {}
extraEnv: []
extraArgs: []
extraVolumes: []
extraVolumeMounts: []
extraObjects: []
recovery:
  pod: ""
