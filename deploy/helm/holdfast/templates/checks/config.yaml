{{- /* Runs `holdfastd check-config` with the new image, configuration and environment before anything is changed. */ -}}
{{- if and .Values.checks.config (not (include "holdfast.stopped" .)) }}
{{- $name := printf "%s-check-config" (include "holdfast.name" .) }}
{{- /* The release may create the Secret that is needed to pull the image. */}}
{{- $events := ternary "pre-upgrade" "pre-install,pre-upgrade" (and .Values.extraObjects .Values.image.pullSecrets | empty | not) }}

{{- /*
A volume is pending if it may be filled only after this hook: by cert-manager, `extraObjects` or a parent chart, or by the
user after a first install. Any other missing Secret is a mistake.
*/}}
{{- $mayFollow := or .Release.IsInstall .Values.extraObjects (contains "/charts/" .Template.BasePath) }}
{{- $pending := list "data" }}
{{- $volumes := list (dict "name" "data" "emptyDir" dict) (dict "name" "config" "configMap" (dict "name" $name)) }}
{{- $mounts := list (dict "name" "config" "mountPath" "/etc/holdfast" "readOnly" true) }}
{{- range include "holdfast.secretMounts" . | fromYamlArray }}
{{-   $volumes = append $volumes (dict "name" .name "secret" (dict "secretName" .secret "defaultMode" 0440 "optional" true)) }}
{{-   $mounts = append $mounts (dict "name" .name "mountPath" .path "readOnly" true) }}
{{-   if or $mayFollow (and (hasPrefix "tls-" .name) (eq $.Values.tls.source "certManager")) }}{{ $pending = append $pending .name }}{{ end }}
{{- end }}
{{- range deepCopy (.Values.extraVolumes | default list) }}
{{-   if or .secret .configMap }}
{{-     $_ := set (.secret | default .configMap) "optional" true }}
{{-     $volumes = append $volumes . }}
{{-     if $mayFollow }}{{ $pending = append $pending .name }}{{ end }}
{{-   else }}
{{- /*  Other volumes may be attached to a node's machine, or be filled by another container. */}}
{{-     $volumes = append $volumes (dict "name" .name "emptyDir" dict) }}
{{-     $pending = append $pending .name }}
{{-   end }}
{{- end }}
{{- $mounts = concat $mounts (list (dict "name" "data" "mountPath" "/var/lib/holdfast")) (.Values.extraVolumeMounts | default list) }}
{{- $pendingPaths := list }}
{{- range $mounts }}
{{-   if has .name $pending }}{{ $pendingPaths = append $pendingPaths .mountPath }}{{ end }}
{{- end }}

{{- $env := list (dict "name" "HOLDFAST_PENDING_DIRS" "value" (join "," $pendingPaths)) }}
{{- /* The token may be generated after this hook. With a pending file, `check-config` would check less. */}}
{{- if include "holdfast.generatedSecret" . }}
{{-   $env = append $env (dict "name" "PLACEHOLDER_TOKEN" "value" "placeholder-for-the-release-token") }}
{{-   $env = append $env (dict "name" "HOLDFAST__SECRETS__RELEASE_TOKEN" "value" "{env: PLACEHOLDER_TOKEN}") }}
{{- end }}
{{- range include "holdfast.nodeEnv" (list . (include "holdfast.groups" . | fromYamlArray | first)) | fromYamlArray }}
{{-   $source := (.valueFrom).secretKeyRef | default (.valueFrom).configMapKeyRef }}
{{-   if and $source $mayFollow (not (hasPrefix "HOLDFAST__" .name)) }}
{{-     $env = append $env (dict "name" .name "value" (printf "placeholder-for-%s" .name)) }}
{{-   else }}
{{-     with $source }}{{ $_ := set . "optional" true }}{{ end }}
{{-     $env = append $env . }}
{{-   end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.ownLabels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list . (omit (include "holdfast.hook" (list $events -1) | fromYaml) "helm.sh/hook-output-log-policy")) }}
data:
  {{- include "holdfast.configFiles" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.ownLabels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list . (include "holdfast.hook" (list $events 0) | fromYaml)) }}
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      {{- /* An injected proxy can keep a Job from ending, and this one needs no network. */}}
      {{- include "holdfast.jobPodMetadata" (list . "check-config" (dict "sidecar.istio.io/inject" "false" "linkerd.io/inject" "disabled")) | nindent 6 }}
    spec:
      {{- include "holdfast.jobPod" . | nindent 6 }}
      {{- include "holdfast.fields" (list 6 (dict "serviceAccountName" (include "holdfast.hookServiceAccount" .))) }}
      containers:
        - name: holdfastd
          {{- include "holdfast.containerBasics" . | nindent 10 }}
          command: [holdfastd]
          args: [check-config, /etc/holdfast/holdfastd.yaml]
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- include "holdfast.jobResources" . | nindent 12 }}
          {{- include "holdfast.fields" (list 10 (dict "env" $env "envFrom" (include "holdfast.optionalEnvFrom" . | fromYamlArray) "volumeMounts" $mounts)) }}
      volumes:
        {{- toYaml $volumes | nindent 8 }}
{{- end }}
