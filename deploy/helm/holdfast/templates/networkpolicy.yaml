{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "holdfast.name" . }}
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "holdfast.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: client}{{ if .Values.service.redis }}, {port: redis}{{ end }}]
      {{- with .Values.networkPolicy.clients }}
      from:
        {{- toYaml . | nindent 8 }}
        # The command line runs in the nodes' pods and in `helm test`.
        - podSelector:
            matchLabels:
              {{- include "holdfast.selector" $ | nindent 14 }}
        - podSelector: {matchLabels: {app.kubernetes.io/instance: {{ $.Release.Name }}, app.kubernetes.io/component: test}}
      {{- end }}
    - ports: [{port: peer}]
      {{- if not .Values.externalAccess.enabled }}
      from:
        - podSelector:
            matchLabels:
              {{- include "holdfast.selector" . | nindent 14 }}
      {{- end }}
    # Authenticated callers reach data here too, so restricting clients restricts this port. Kubelet probes need no rule.
    - ports: [{port: admin}]
      {{- with concat (.Values.networkPolicy.clients | default list) (.Values.networkPolicy.monitoring | default list) }}
      from:
        {{- toYaml . | nindent 8 }}
        - podSelector:
            matchLabels:
              {{- include "holdfast.selector" $ | nindent 14 }}
      {{- end }}
{{- end }}
