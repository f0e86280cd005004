{{- $name := include "holdfast.name" . }}
{{- $grpc := ternary "grpc" "tls" (eq .Values.tls.source "none") }}
{{- $http := ternary "http" "https" (eq .Values.tls.source "none") }}
# Peer discovery and Prometheus scraping. Includes pods that are not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-headless
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "holdfast.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 7400, targetPort: client, appProtocol: {{ $grpc }}}
    - {name: peer, port: 7401, targetPort: peer, appProtocol: {{ $grpc }}}
    - {name: admin, port: 7402, targetPort: admin, appProtocol: {{ $http }}}
{{- range include "holdfast.groups" . | fromYamlArray }}
---
# For applications: the ready nodes of one region.
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}
  labels:
    {{- include "holdfast.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ .component }}
  {{- with $.Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $.Values.service.type }}
  selector:
    {{- include "holdfast.selector" $ | nindent 4 }}
    app.kubernetes.io/component: {{ .component }}
  ports:
    - {name: client, port: 7400, targetPort: client, appProtocol: {{ $grpc }}}
    {{- if $.Values.service.redis }}
    - {name: redis, port: 6379, targetPort: redis, appProtocol: {{ ternary "redis" "tls" (eq $.Values.tls.source "none") }}}
    {{- end }}
{{- if $.Values.externalAccess.enabled }}
{{- $group := . }}
{{- range $index := until (int .replicaCount) }}
{{- $pod := printf "%s-%d" $group.name $index }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  labels:
    {{- include "holdfast.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $group.component }}
  annotations:
    external-dns.alpha.kubernetes.io/hostname: {{ $pod }}.{{ $.Values.externalAccess.domain }}
    {{- with $.Values.externalAccess.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  type: {{ $.Values.externalAccess.type }}
  # Peers must reach a node before it can become ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - {name: client, port: 7400, targetPort: client, appProtocol: {{ $grpc }}}
    - {name: peer, port: 7401, targetPort: peer, appProtocol: {{ $grpc }}}
{{- end }}
{{- end }}
{{- end }}
