# `helm test`: exits with 8 and prints the cause if a member is missing, lagging or out of disk space.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "holdfast.name" . }}-test
  labels:
    # Omits the selector labels, so that this pod is not taken for a node.
    app.kubernetes.io/instance: {{ .Release.Name }}
    app.kubernetes.io/component: test
    {{- include "holdfast.ownLabels" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    {{- include "holdfast.podSecurityContext" . | nindent 4 }}
  {{- with .Values.image.pullSecrets }}
  imagePullSecrets:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    - name: holdfast
      image: {{ include "holdfast.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [holdfast]
      args: [cluster, health]
      env:
        - name: HOLDFAST_ENDPOINTS
          value: {{ include "holdfast.address" . }}:7400
        {{- if ne .Values.tls.source "none" }}
        - {name: HOLDFAST_CA, value: /tls/ca.crt}
        - {name: HOLDFAST_CERT, value: /tls/tls.crt}
        - {name: HOLDFAST_KEY, value: /tls/tls.key}
        {{- end }}
        {{- with .Values.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      securityContext:
        {{- include "holdfast.securityContext" . | nindent 8 }}
      resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {memory: 128Mi}}
      {{- if ne .Values.tls.source "none" }}
      volumeMounts:
        - {name: tls, mountPath: /tls, readOnly: true}
  volumes:
    - name: tls
      secret: {secretName: {{ include "holdfast.tlsSecret" (list . "operator") }}, defaultMode: 0440}
      {{- end }}
