{{- $name := include "holdfast.name" . }}
{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- include "holdfast.annotations" (list $) }}
spec:
  selector:
    matchLabels:
      {{- include "holdfast.selector" $ | nindent 6 }}
      app.kubernetes.io/component: headless
  endpoints:
    - port: admin
      interval: {{ .interval }}
      # The alerts identify a cluster by its job, whose name must contain `holdfast`.
      relabelings: [{targetLabel: job, replacement: holdfast/{{ $name }}}]
      {{- if ne $.Values.tls.source "none" }}
      scheme: https
      tlsConfig:
        serverName: {{ include "holdfast.address" $ }}
        ca: {secret: {name: {{ include "holdfast.tlsSecret" (list $ "client") }}, key: ca.crt}}
      {{- end }}
{{- end }}
{{- end }}
{{- with .Values.metrics.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- include "holdfast.annotations" (list $) }}
spec:
  {{- $.Files.Get "files/rules.yaml" | trim | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.metrics.dashboards }}
{{- if .enabled }}
{{- $labels := .labels }}
{{- range $path, $file := $.Files.Glob "files/dashboards/*.json" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard-{{ base $path | trimSuffix ".json" }}
  labels:
    {{- include "holdfast.labels" $ | nindent 4 }}
    {{- with $labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- include "holdfast.annotations" (list $) }}
data:
  {{ $name }}-{{ base $path }}: |
    {{- toString $file | trim | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
