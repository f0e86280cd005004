{{- if .Values.backup.enabled }}
{{- $backup := .Values.backup }}
{{- $name := printf "%s-backup" (include "holdfast.name" .) }}
{{- $pod := dict "root" . "serviceAccount" (include "holdfast.serviceAccount" .) "claim" (include "holdfast.backupClaim" .) }}
{{- $keep := printf "--keep=%d" ($backup.keep | int) }}
{{- /* A directory holds the backups of one cluster and its predecessors. */}}
{{- range $other := (lookup "batch/v1" "CronJob" .Release.Namespace "").items }}
{{-   $template := $other.spec.jobTemplate.spec.template }}
{{-   $isBackup := and (hasPrefix "holdfast-" (dig "labels" "helm.sh/chart" "" $other.metadata)) (eq "backup" (dig "metadata" "labels" "app.kubernetes.io/component" "" $template)) }}
{{-   if and $isBackup (ne $other.metadata.name $name) }}
{{-     range $template.spec.volumes }}
{{-       if eq $pod.claim (dig "persistentVolumeClaim" "claimName" "" .) }}
{{-         fail (printf "backup: the CronJob `%s` already saves to the claim `%s`, which can hold the backups of only one cluster; use another backup.existingClaim, or set backup.enabled=false in one release" $other.metadata.name $pod.claim) }}
{{-       end }}
{{-     end }}
{{-   end }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.ownLabels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list .) }}
spec:
  schedule: {{ $backup.schedule | quote }}
  {{- include "holdfast.fields" (list 2 (pick $backup "timeZone")) }}
  suspend: {{ include "holdfast.stopped" . | empty | not }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A stuck job would block all later ones.
      activeDeadlineSeconds: {{ $backup.activeDeadlineSeconds | int }}
      template:
        metadata:
          {{- include "holdfast.jobPodMetadata" (list . "backup" dict) | nindent 10 }}
        spec:
          {{- include "holdfast.clientPod" (merge (dict "args" (list "snapshot" "save" "/backups" $keep "--timeout=1min")) $pod) | nindent 10 }}
{{- if not $backup.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.jobLabels" (list . "backup") | nindent 4 }}
    {{- include "holdfast.ownLabels" . | nindent 4 }}
  {{- include "holdfast.keptClaimAnnotations" (list . dict) }}
spec:
  accessModes: [ReadWriteOnce]
  {{- include "holdfast.storageClass" (list 2 $backup.storageClass) }}
  resources: {requests: {storage: {{ $backup.size }}}}
{{- $metadata := include "holdfast.jobPodMetadata" (list . "backup" dict) }}
{{- $spec := include "holdfast.clientPod" (merge (dict "args" (list "--version")) $pod) }}
---
# Most storage classes bind a claim only when a pod uses it, and `helm --wait` would wait for the first backup.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's pod is immutable, so the name changes with it.
  name: {{ $name }}-bind-{{ print $metadata $spec | sha256sum | trunc 6 }}
  labels:
    {{- include "holdfast.ownLabels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list .) }}
spec:
  template:
    metadata:
      {{- $metadata | nindent 6 }}
    spec:
      {{- $spec | nindent 6 }}
{{- end }}
{{- end }}
