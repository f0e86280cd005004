{{- $restore := .Values.restore }}
{{- $scratchClaim := printf "%s-restore" (include "holdfast.name" .) }}
{{- $config := include "holdfast.config" . | fromYaml }}
{{- with $restore.snapshot }}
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
  {{- include "holdfast.keptClaimAnnotations" (list $ $.Values.persistence.annotations) }}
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
    {{- $job := dict "root" $ "group" $voters "pod" $pod "args" $args "restartPolicy" "Never" "claim" $claim }}
    {{- if $restore.spread }}
    {{- /* A node cannot mount the scratch claim, so `--partial` leaves the loading to the Job below. */}}
    {{-   $_ := set $job "args" (concat $args (list "--spread" "--scratch=/scratch" "--partial")) }}
    {{-   $template := include "holdfast.offlinePod" $job | fromYaml }}
    {{-   $container := first $template.spec.containers }}
    {{- /* The nodes' configuration file needs their Secrets. The restore listens nowhere and calls no peer. */}}
    {{-   $settings := dict "SECURITY__INSECURE" true "STORAGE__MAX_BYTES" ($config.storage).max_bytes }}
    {{-   range $key, $value := pick $config.cluster "discover" "expect" "region_copies" "replicas" "shards" "slot_rule" "hash_tags" }}
    {{-     $_ := set $settings (printf "CLUSTER__%s" (upper $key)) $value }}
    {{-   end }}
    {{-   $env := $container.env | default list }}
    {{-   range $key, $value := $settings }}
    {{-     if not (kindIs "invalid" $value) }}
    {{-       $text := ternary $value (toJson $value) (kindIs "string" $value) }}
    {{-       $env = append $env (dict "name" (printf "HOLDFAST__%s" $key) "value" $text) }}
    {{-     end }}
    {{-   end }}
    {{-   range $extra := $.Values.extraEnv }}
    {{-     if regexMatch "^HOLDFAST__(CLUSTER__|STORAGE__MAX_BYTES$)" .name }}
    {{-       range $env }}{{ if eq .name $extra.name }}{{ $env = without $env . }}{{ end }}{{ end }}
    {{-       $env = append $env $extra }}
    {{-     end }}
    {{-   end }}
    {{-   $_ := set $container "env" $env }}
    {{-   $_ := set $container "volumeMounts" (append $container.volumeMounts (dict "name" "scratch" "mountPath" "/scratch")) }}
    {{-   $_ := set $template.spec "volumes" (append $template.spec.volumes (dict "name" "scratch" "persistentVolumeClaim" (dict "claimName" $scratchClaim))) }}
    {{-   toYaml $template | nindent 4 }}
    {{- else }}
    {{-   include "holdfast.offlinePod" $job | nindent 4 }}
    {{- end }}
{{- end }}

{{- if $restore.spread }}
{{- if not (and .Values.replicaCount (include "holdfast.isPlaced" .)) }}{{ fail "restore.spread needs voters with placement: set replicaCount, config.cluster.replicas and config.cluster.shards" }}{{ end }}
{{- if .Values.recovery.pod }}{{ fail "restore.spread and recovery.pod are both set; clear one of them" }}{{ end }}
---
# Holds the converted snapshot until `restore.spread` is cleared.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $scratchClaim }}
  labels:
    {{- include "holdfast.jobLabels" (list . "restore") | nindent 4 }}
    {{- include "holdfast.ownLabels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list .) }}
spec:
  accessModes: [ReadWriteOnce]
  {{- include "holdfast.storageClass" (list 2 .Values.backup.storageClass) }}
  resources: {requests: {storage: {{ $restore.scratchSize | default .Values.backup.size }}}}
{{- if not $restore.snapshot }}
{{- $name := printf "%s-load" (include "holdfast.name" .) }}
{{- /* Run again much later, the Job could replace a lost shard with old data. */}}
{{- if dig "status" "succeeded" 0 (lookup "batch/v1" "Job" .Release.Namespace $name) }}
{{-   fail "the restore is complete: set restore.spread=false, which deletes its scratch volume" }}
{{- end }}
{{- $image := printf "--from=/backups/holdfast-restore-%s-0/converted.snap" (include "holdfast.name" .) }}
{{- $args := list "shard" "recover" $image (printf "--wait-for-voters=%d" (int $config.cluster.expect)) "--yes" "--timeout=1min" }}
---
# Sends each shard to one of the nodes, once all have joined. A retry continues with the shards that are left.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.ownLabels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list .) }}
spec:
  backoffLimit: 10
  template:
    metadata:
      {{- /* The NetworkPolicy admits the component `test`. */}}
      {{- include "holdfast.jobPodMetadata" (list . "test" dict) | nindent 6 }}
    spec:
      {{- include "holdfast.clientPod" (dict "root" . "args" $args "serviceAccount" (include "holdfast.serviceAccount" .) "claim" $scratchClaim) | nindent 6 }}
{{- end }}
{{- end }}
