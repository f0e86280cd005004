{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "holdfast.name" . }}
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list $) }}
spec:
  podSelector:
    matchLabels:
      {{- include "holdfast.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: client}{{ if .Values.service.redis }}, {port: redis}{{ end }}{{ range include "holdfast.proxyPorts" $ | fromJsonArray }}, {port: proxy-{{ . }}}{{ end }}]
      {{- with .Values.networkPolicy.clients }}
      from:
        {{- toYaml . | nindent 8 }}
        # The command line runs in the nodes' pods, in `helm test` and in backups.
        - podSelector:
            matchLabels:
              {{- include "holdfast.selector" $ | nindent 14 }}
        {{- range list "test" "backup" }}
        - podSelector:
            matchLabels:
              {{- include "holdfast.jobLabels" (list $ .) | nindent 14 }}
        {{- end }}
      {{- end }}
    - ports: [{port: peer}]
      {{- if or .Values.networkPolicy.peers (not .Values.externalAccess.enabled) }}
      from:
        {{- with .Values.networkPolicy.peers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        - podSelector:
            matchLabels:
              {{- include "holdfast.selector" . | nindent 14 }}
      {{- end }}
    # Authenticated callers reach data here too, so restricting clients restricts this port. Kubelet probes need no rule.
    - ports: [{port: admin}]
      {{- $sources := concat (.Values.networkPolicy.clients | default list) (.Values.networkPolicy.monitoring | default list) }}
      {{- if include "holdfast.hasUnlistedScraper" . }}
      # Left open for Prometheus until networkPolicy.monitoring is set.
      {{- else if $sources }}
      from:
        {{- toYaml $sources | nindent 8 }}
        - podSelector:
            matchLabels:
              {{- include "holdfast.selector" $ | nindent 14 }}
      {{- end }}
{{- end }}
