# A subchart on OpenShift, with IPv6, a service mesh and a sidecar.
enabled: true
image: {registry: "", repository: platform/holdfast}
region: "1"
commonAnnotations: {example.com/owner: platform}
podAnnotations: {linkerd.io/inject: enabled}
podLabels: {tier: cache}
podSecurityContext: {runAsUser: "", runAsGroup: "", fsGroup: ""}
priorityClassName: important
serviceAccount: {create: true}
topologySpreadConstraints:
  - {topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: DoNotSchedule}
service: {ipFamilies: [IPv6], ipFamilyPolicy: SingleStack, redis: true}
dnsConfig: {options: [{name: ndots, value: "3"}]}
extraEnv:
  - {name: HOLDFAST__LISTEN__ADMIN, value: "[::]:7402"}
extraEnvFrom:
  - secretRef: {name: tracing}
extraContainers:
  - {name: loader, image: "registry.example.com/loader:1.0"}
jobs:
  podAnnotations: {config.alpha.linkerd.io/proxy-enable-native-sidecar: "true"}
backup: {enabled: true, existingClaim: cache-backups, schedule: "@hourly", keep: 24}
config:
  node: {zone: a}
  cluster:
    leader_regions: ["1"]
    autopilot: {replace_dead_after: 10min}
