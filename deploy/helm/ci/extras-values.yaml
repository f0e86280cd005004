# Every extra* value, a proxy and an image mirror.
fullnameOverride: cache
commonLabels: {team: platform}
global: {imageRegistry: registry.example.com}
image:
  digest: sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08
  pullSecrets: [{name: registry}]
service:
  type: LoadBalancer
  redis: true
  nodePort: 30400
  redisNodePort: 30379
  annotations: {networking.gke.io/load-balancer-type: Internal}
config:
  upstreams: {api: {http: {url: "https://api.example.com"}}}
  proxies: {api: {listen: "0.0.0.0:8080", upstream: api}}
tolerations: [{key: dedicated, operator: Equal, value: cache, effect: NoSchedule}]
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector: {matchLabels: {app.kubernetes.io/instance: holdfast}}
networkPolicy:
  clients:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: web}}
  monitoring:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
persistence: {storageClass: fast, retentionPolicy: {whenDeleted: Delete}}
extraArgs: [--listen-admin=0.0.0.0:7402]
extraEnv:
  - {name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "http://collector.tracing.svc:4317"}
extraVolumes:
  - {name: roots, configMap: {name: company-roots}}
extraVolumeMounts:
  - {name: roots, mountPath: /etc/ssl/certs, readOnly: true}
extraObjects:
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: "{{ .Release.Name }}-origin"}
    data: {of: "{{ .Chart.Name }}"}
