apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "holdfast.name" . }}
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list $) }}
data:
  holdfastd.yaml: |
    {{- include "holdfast.config" . | nindent 4 }}
