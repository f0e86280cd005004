# `helm test`: exits with 8 and prints the cause if a member is missing, lagging or out of disk space.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "holdfast.name" . }}-test
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- include "holdfast.jobPodMetadata" (list . "test" $hook) | nindent 2 }}
spec:
  {{- /* After scaling, the nodes reload `cluster.expect` with a delay. */}}
  {{- $env := dict "HOLDFAST_AWAIT_VOTERS" "3min" }}
  {{- include "holdfast.clientPod" (dict "root" . "env" $env "args" (list "cluster" "health") "serviceAccount" (include "holdfast.serviceAccount" .)) | nindent 2 }}
