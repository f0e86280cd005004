{{- /* Pods that run one command: hooks, `helm test`, backup, restore and recovery. */ -}}

{{- /* Omits the name label, so that no selector takes the pod or claim for a node's: (list $ COMPONENT). */ -}}
{{- define "holdfast.jobLabels" -}}
app.kubernetes.io/instance: {{ (first .).Release.Name | toYaml }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- /* The labels and annotations of a job's pod: (list $ COMPONENT DEFAULT_ANNOTATIONS). */ -}}
{{- define "holdfast.jobPodMetadata" -}}
{{- $values := (first .).Values -}}
{{- $labels := include "holdfast.jobLabels" (initial .) | fromYaml -}}
labels:
  {{- merge $labels ($values.jobs.podLabels | default dict) ($values.commonLabels | default dict) | toYaml | nindent 2 }}
{{- include "holdfast.fields" (list 0 (dict "annotations" (merge (dict) ($values.jobs.podAnnotations | default dict) (last .)))) }}
{{- end }}

{{- define "holdfast.jobResources" -}}
{{- .Values.jobs.resources | default (dict "requests" (dict "cpu" "10m" "memory" "32Mi") "limits" (dict "memory" "128Mi")) | toYaml -}}
{{- end }}

{{- /*
The pod spec of a job that needs no node's volume, without containers and volumes. It only prefers the nodes' machines,
so that it also runs while their region is down.
*/ -}}
{{- define "holdfast.jobPod" -}}
{{- $group := include "holdfast.mainGroup" . | fromYaml -}}
restartPolicy: Never
automountServiceAccountToken: false
{{ include "holdfast.podBasics" . }}
{{- include "holdfast.fields" (list 0 (pick $group "tolerations")) }}
{{- with $group.nodeSelector }}
affinity:
  nodeAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        preference:
          matchExpressions:
            {{- range $key, $value := . }}
            - {key: {{ quote $key }}, operator: In, values: [{{ quote $value }}]}
            {{- end }}
{{- end }}
{{- end }}

{{- /* A hook runs before the release's objects exist, so it uses the service account only if that does. */ -}}
{{- define "holdfast.hookServiceAccount" -}}
{{- with include "holdfast.serviceAccount" . -}}
{{-   if or (not (or $.Values.serviceAccount.create $.Values.extraObjects)) (lookup "v1" "ServiceAccount" $.Release.Namespace .) }}{{ . }}{{ end -}}
{{- end -}}
{{- end }}

{{- /*
The pod spec for the `holdfast` command, connected to the release as its operator:
{root, args, env, serviceAccount, claim (mounted at /backups), optionalCredentials}.
*/ -}}
{{- define "holdfast.clientPod" -}}
{{- $values := .root.Values -}}
{{- $env := merge (dict) (.env | default dict) (dict "HOLDFAST_ENDPOINTS" (printf "%s:7400" (include "holdfast.address" .root))) -}}
{{- $mounts := list -}}
{{- $volumes := list -}}
{{- $extra := list -}}
{{- if ne $values.tls.source "none" -}}
{{-   $env = merge $env (dict "HOLDFAST_CA" "/tls/ca.crt" "HOLDFAST_CERT" "/tls/tls.crt" "HOLDFAST_KEY" "/tls/tls.key") -}}
{{-   $secret := dict "secretName" (include "holdfast.tlsSecret" (list .root "operator")) "defaultMode" 0440 -}}
{{-   if .optionalCredentials }}{{ $_ := set $secret "optional" true }}{{ end -}}
{{-   $mounts = append $mounts (dict "name" "tls" "mountPath" "/tls" "readOnly" true) -}}
{{-   $volumes = append $volumes (dict "name" "tls" "secret" $secret) -}}
{{- else if include "holdfast.commandSecret" .root -}}
{{-   $key := dict "name" (include "holdfast.commandSecret" .root) "key" "token" -}}
{{-   if .optionalCredentials }}{{ $_ := set $key "optional" true }}{{ end -}}
{{-   $extra = append $extra (dict "name" "HOLDFAST_TOKEN" "valueFrom" (dict "secretKeyRef" $key)) -}}
{{- end -}}
{{- with .claim -}}
{{-   $mounts = append $mounts (dict "name" "backups" "mountPath" "/backups") -}}
{{-   $volumes = append $volumes (dict "name" "backups" "persistentVolumeClaim" (dict "claimName" .)) -}}
{{- end -}}
{{- /* The nodes' own settings and upstream credentials are of no use here, and may not exist yet. */ -}}
{{- range $values.extraEnv -}}
{{-   $_ := unset $env .name -}}
{{-   if or (not .valueFrom) (regexMatch "^HOLDFAST_[A-Z]" .name) }}{{ $extra = append $extra . }}{{ end -}}
{{- end -}}
{{ include "holdfast.jobPod" .root }}
{{- include "holdfast.fields" (list 0 (dict "serviceAccountName" .serviceAccount)) }}
containers:
  - name: holdfast
    {{- include "holdfast.containerBasics" .root | nindent 4 }}
    command: [holdfast]
    args: {{ toJson .args }}
    env:
      {{- range $name, $value := $env }}
      - {name: {{ $name }}, value: {{ quote $value }}}
      {{- end }}
      {{- with $extra }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    resources:
      {{- include "holdfast.jobResources" .root | nindent 6 }}
    {{- include "holdfast.fields" (list 4 (dict "envFrom" (include "holdfast.optionalEnvFrom" .root | fromYamlArray) "volumeMounts" $mounts)) }}
{{- include "holdfast.fields" (list 0 (dict "volumes" $volumes)) }}
{{- end }}

{{- /* `extraEnvFrom` for pods that may start before its sources exist. */ -}}
{{- define "holdfast.optionalEnvFrom" -}}
{{- $sources := deepCopy (.Values.extraEnvFrom | default list) -}}
{{- range $sources }}{{ $_ := set (.secretRef | default .configMapRef) "optional" true }}{{ end -}}
{{- toYaml $sources -}}
{{- end }}

{{- /*
The pod template for `holdfastd` on a stopped node's volume, scheduled like that node:
{root, group, pod, args, restartPolicy, claim (mounted at /backups)}.
*/ -}}
{{- define "holdfast.offlinePod" -}}
{{- $values := .root.Values -}}
{{- $labels := merge (dict) ($values.jobs.podLabels | default dict) ($values.commonLabels | default dict) -}}
{{- $env := list -}}
{{- range include "holdfast.nodeEnv" (list .root .group) | fromYamlArray -}}
{{-   if eq .name "HOLDFAST__CLUSTER__MAX_FEATURE_LEVEL" }}{{ $env = list . }}{{ end -}}
{{- end -}}
{{- with include "holdfast.fields" (list 2 (dict "labels" $labels "annotations" $values.jobs.podAnnotations)) -}}
metadata:{{ . }}
{{ end -}}
spec:
  restartPolicy: {{ .restartPolicy }}
  automountServiceAccountToken: false
  {{- include "holdfast.podBasics" .root | nindent 2 }}
  {{- include "holdfast.fields" (list 2 (pick .group "nodeSelector" "tolerations" "affinity")) }}
  {{- include "holdfast.fields" (list 2 (dict "serviceAccountName" (include "holdfast.serviceAccount" .root) "priorityClassName" $values.priorityClassName)) }}
  containers:
    - name: holdfastd
      {{- include "holdfast.containerBasics" .root | nindent 6 }}
      command: [holdfastd]
      args: {{ toJson .args }}
      {{- include "holdfast.fields" (list 6 (dict "env" $env)) }}
      resources:
        {{- toYaml .group.resources | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/holdfast}
        {{- if $env }}
        - {name: config, mountPath: /etc/holdfast, readOnly: true}
        {{- end }}
        {{- if .claim }}
        - {name: backups, mountPath: /backups, readOnly: true}
        {{- end }}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-{{ .pod }}}
    {{- if $env }}
    - name: config
      configMap: {name: {{ include "holdfast.name" .root }}}
    {{- end }}
    {{- with .claim }}
    - name: backups
      persistentVolumeClaim: {claimName: {{ quote . }}}
    {{- end }}
{{- end }}

{{- /* Annotations of a hook's Job. A failed one stays for its log: (list EVENTS WEIGHT). */ -}}
{{- define "holdfast.hook" -}}
helm.sh/hook: {{ first . }}
helm.sh/hook-weight: {{ last . | quote }}
helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
helm.sh/hook-output-log-policy: hook-failed
{{- end }}
