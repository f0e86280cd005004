{{- with .Values.recovery.pod }}
# Creates a single-node cluster from this pod's volume. The job retries until the pod has stopped.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "holdfast.name" $ }}-recovery
  labels:
    {{- include "holdfast.ownLabels" $ | nindent 4 }}
spec:
  backoffLimit: 10
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        {{- include "holdfast.podSecurityContext" $ | nindent 8 }}
      {{- with $.Values.image.pullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: holdfastd
          image: {{ include "holdfast.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: [holdfastd]
          args: [recover, --data-dir=/var/lib/holdfast/data, --yes]
          securityContext:
            {{- include "holdfast.securityContext" $ | nindent 12 }}
          resources:
            {{- toYaml $.Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-{{ . }}}
{{- end }}
