{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "holdfast.serviceAccount" . | quote }}
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list . .Values.serviceAccount.annotations) }}
automountServiceAccountToken: false
{{- end }}
