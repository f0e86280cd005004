{{- /*
Asks the running cluster whether a pod that these values lack is still a voter. With placement, moves its replicas and
removes the member instead. The Job has one name for upgrades and another for rollbacks.
*/ -}}
{{- if .Values.checks.scaleDown }}
{{- $name := include "holdfast.name" . }}
{{- $domain := include "holdfast.domain" . }}
{{- $isStopped := include "holdfast.stopped" . }}
{{- $kept := list }}
{{- $surplus := list }}
{{- /* Pods that are not ready leave the Service, but still report the membership. */}}
{{- $endpoints := list (printf "%s:7400" (include "holdfast.address" .)) }}
{{- range $group := include "holdfast.groups" . | fromYamlArray }}
{{-   range until (int .replicaCount) }}{{ $kept = append $kept (printf "%s-%d" $group.name .) }}{{ end }}
{{-   range untilStep (int .replicaCount) (max 64 (add1 .replicaCount) | int) 1 }}{{ $surplus = append $surplus (printf "%s-%d" $group.name .) }}{{ end }}
{{-   range until (min 3 .replicaCount | int) }}{{ $endpoints = append $endpoints (printf "%s-%d.%s:7400" $group.name . $domain) }}{{ end }}
{{- end }}
{{- /* With these, the check also finds groups that the values lack, and learners that are about to vote. */}}
{{- $keptEnv := dict "HOLDFAST_KEPT_PODS" (join "," $kept) "HOLDFAST_POD_DOMAIN" $domain }}

{{- /*
A rollback runs the hook that was stored with its revision, and a sync renders without the cluster, so neither knows what
is installed. Their check passes if no node answers, because the change may be the repair, unless it would delete volumes.
*/}}
{{- $blind := dict "pods" $surplus "isBestEffort" true "env" (merge (dict "HOLDFAST_ENDPOINTS" (join "," $endpoints)) $keptEnv) }}
{{- if and .Values.persistence.enabled (eq .Values.persistence.retentionPolicy.whenScaled "Delete") (not $isStopped) }}
{{-   $_ := set $blind.env "HOLDFAST_DELETES_VOLUMES" "true" }}
{{- end }}
{{- $checks := dict "rollback" $blind }}

{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace $name }}
{{- if or .Values.restore.snapshot (and .Values.recovery.pod (not .Values.recovery.dryRun)) }}
{{- /* A restore or a recovery creates a cluster with one member, so any number of pods may follow it. */}}
{{- else if not $installed }}
{{-   $_ := set $checks "upgrade" $blind }}
{{- else if not (or (lookup "batch/v1" "Job" .Release.Namespace (printf "%s-recovery" $name)) (lookup "batch/v1" "Job" .Release.Namespace (printf "%s-restore" $name))) }}
{{- /* Helm sees which pods leave, so it runs the check only then, and needs an answer. */}}
{{-   $cluster := (get $installed.data "holdfastd.yaml" | fromYaml).cluster }}
{{-   $before := dict }}
{{-   range include "holdfast.installedSets" . | fromYamlArray }}{{ $_ := set $before .name .replicas }}{{ end }}
{{- /* Stopped voters are still members. */}}
{{-   if and (hasKey $before $name) (not (get $before $name)) (not .Values.peers) }}{{ $_ := set $before $name $cluster.expect }}{{ end }}
{{-   $leaving := list }}
{{-   range $set, $count := $before }}
{{-     range until (int $count) }}{{ $leaving = append $leaving (printf "%s-%d" $set .) }}{{ end }}
{{-   end }}
{{-   range $kept }}{{ $leaving = without $leaving . }}{{ end }}
{{-   $hasFewerVoters := lt (int .Values.replicaCount) (get $before $name | int) }}
{{-   if and $isStopped $hasFewerVoters }}
{{- /*  The next upgrade could no longer tell how many voters there were. */}}
{{-     fail (printf "replicaCount cannot be lowered from %d to %d while the nodes are stopped: scale down in a separate upgrade while they run, or set checks.scaleDown=false" (get $before $name | int) (int .Values.replicaCount)) }}
{{-   else if and $leaving (not $isStopped) (or (eq (include "holdfast.mainGroup" . | fromYaml).role "voter") (hasKey $before $name)) }}
{{- /*  A surplus pod without a vote matters only while the installed settings are about to promote it. */}}
{{-     $promotes := and .Values.replicaCount $hasFewerVoters (dig "autopilot" "promote" true $cluster) (gt (int $cluster.expect) (int .Values.replicaCount)) }}
{{-     $_ := set $checks "upgrade" (dict "pods" $leaving "env" (ternary dict $keptEnv (empty $promotes))) }}
{{-   end }}
{{- end }}

{{- range $event, $_ := $checks }}
{{- $args := ternary (list "check-scale-down") (list "check-scale-down" "--best-effort") (empty .isBestEffort) }}
{{- if include "holdfast.isPlaced" $ }}{{ $args = concat $args (list "--remove" (printf "--within=%s" $.Values.checks.scaleDownTimeout)) }}{{ end }}
{{- $pod := dict "root" $ "args" (concat $args .pods) "env" .env "optionalCredentials" true }}
{{- /* Before a rollback, a later revision may have deleted the chart's own account. */}}
{{- if or (eq $event "upgrade") (not $.Values.serviceAccount.create) }}{{ $_ := set $pod "serviceAccount" (include "holdfast.hookServiceAccount" $) }}{{ end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-check-{{ ternary "scale-down" "rollback" (eq $event "upgrade") }}
  labels:
    {{- include "holdfast.ownLabels" $ | nindent 4 }}
  {{- include "holdfast.annotations" (list $ (include "holdfast.hook" (list (printf "pre-%s" $event) 1) | fromYaml)) }}
spec:
  backoffLimit: 2
  ttlSecondsAfterFinished: 86400
  # A refusal is final. Only a failure to connect is retried.
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {operator: In, values: [6]}
  template:
    metadata:
      {{- /* A mesh's proxy keeps the Job from ending unless it is a native sidecar. */}}
      {{- $sidecars := dict "sidecar.istio.io/nativeSidecar" "true" "config.alpha.linkerd.io/proxy-enable-native-sidecar" "true" }}
      {{- /* The installed NetworkPolicy, of whichever chart version, admits the component `test`. */}}
      {{- include "holdfast.jobPodMetadata" (list $ "test" $sidecars) | nindent 6 }}
    spec:
      {{- include "holdfast.clientPod" $pod | nindent 6 }}
{{- end }}
{{- end }}
