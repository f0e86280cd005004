{{- with (.Values.restore).snapshot }}
{{- if $.Values.recovery.pod }}{{ fail "restore.snapshot and recovery.pod are both set; clear one of them" }}{{ end }}
{{- if not $.Values.replicaCount }}{{ fail "restore.snapshot needs a release with voters, but replicaCount is 0" }}{{ end }}
{{- $voters := include "holdfast.groups" $ | fromYamlArray | first }}
{{- $pod := printf "%s-0" $voters.name }}
{{- $args := list "restore" (printf "--from=/backups/%s" .) "--data-dir=/var/lib/holdfast/data" (printf "--name=%s" $pod) }}
{{- $claim := $.Values.restore.existingClaim | default (include "holdfast.backupClaim" $) }}
{{- if not (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s" $pod)) }}
# The StatefulSet adopts this claim by its name.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $pod }}
  labels:
    {{- include "holdfast.selector" $ | nindent 4 }}
    app.kubernetes.io/component: voters
    {{- with $.Values.persistence.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- include "holdfast.annotations" (list $ $.Values.persistence.annotations (dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false")) }}
spec:
  {{- include "holdfast.dataClaimSpec" $ | nindent 2 }}
{{- end }}
---
# Restores the first voter. It never overwrites data: the volume must be empty.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $voters.name }}-restore
  labels:
    {{- include "holdfast.ownLabels" $ | nindent 4 }}
  {{- include "holdfast.annotations" (list $) }}
spec:
  backoffLimit: 1
  template:
    {{- include "holdfast.offlinePod" (dict "root" $ "group" $voters "pod" $pod "args" $args "restartPolicy" "Never" "claim" $claim) | nindent 4 }}
{{- end }}
