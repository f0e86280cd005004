{{- with $pod := .Values.recovery.pod }}
{{- $groups := dict }}
{{- range $group := include "holdfast.groups" $ | fromYamlArray }}
{{-   range until (int .replicaCount) }}{{ $_ := set $groups (printf "%s-%d" $group.name .) $group }}{{ end }}
{{- end }}
{{- if not (hasKey $groups $pod) }}
{{-   fail (printf "recovery.pod: `%s` is not a pod of this release; use one of %s" $pod (keys $groups | sortAlpha | join ", ")) }}
{{- else }}
{{- $isDryRun := $.Values.recovery.dryRun | default false }}
{{- $args := concat (list "recover" "--data-dir=/var/lib/holdfast/data") (ternary list (list "--yes") $isDryRun) }}
# Creates a single-node cluster from this pod's volume. The job retries until the pod has stopped.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ ternary (printf "%s-dry-run" $pod) (printf "%s-recovery" (include "holdfast.name" $)) $isDryRun }}
  labels:
    {{- include "holdfast.ownLabels" $ | nindent 4 }}
  {{- include "holdfast.annotations" (list $) }}
spec:
  backoffLimit: 10
  {{- if $isDryRun }}
  # A dry run prints its report and exits with 2.
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {operator: In, values: [2]}
  {{- end }}
  template:
    {{- include "holdfast.offlinePod" (dict "root" $ "group" (get $groups $pod) "pod" $pod "args" $args "restartPolicy" (ternary "Never" "OnFailure" $isDryRun)) | nindent 4 }}
{{- end }}
{{- end }}
