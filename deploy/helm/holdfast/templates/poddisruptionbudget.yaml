{{- if .Values.podDisruptionBudget.enabled }}
{{- range include "holdfast.groups" . | fromYamlArray }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .name }}
  labels:
    {{- include "holdfast.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ .component }}
  {{- include "holdfast.annotations" (list $) }}
spec:
  maxUnavailable: {{ $.Values.podDisruptionBudget.maxUnavailable }}
  # A pod that is not ready must not block draining its machine.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "holdfast.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ .component }}
{{- end }}
{{- end }}
