# `helm test`: exits with 8 and prints the cause if a member is missing, lagging or out of disk space.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "holdfast.name" . }}-test
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- include "holdfast.jobPodMetadata" (list . "test" $hook) | nindent 2 }}
spec:
  {{- include "holdfast.clientPod" (dict "root" . "args" (list "cluster" "health") "serviceAccount" (include "holdfast.serviceAccount" .)) | nindent 2 }}
