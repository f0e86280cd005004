{{- /* Names, labels, and the groups of nodes. What becomes holdfastd.yaml is in _config.tpl. */ -}}

{{- /* Short enough for what is put behind it: `-headless`, a region. */ -}}
{{- define "holdfast.name" -}}
{{- $usual := ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) (contains .Chart.Name .Release.Name) -}}
{{- .Values.fullnameOverride | default $usual | trunc 43 | trimSuffix "-" -}}
{{- end }}

{{- /* Pods are POD.DOMAIN. It ends at `svc`, so that it holds whatever the cluster's own domain is. */ -}}
{{- define "holdfast.domain" -}}
{{ include "holdfast.name" . }}-headless.{{ .Release.Namespace }}.svc
{{- end }}

{{- /* What never changes in the life of a release. Selectors and the labels of volume claims cannot: no version here. */ -}}
{{- define "holdfast.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "holdfast.labels" -}}
{{ include "holdfast.selector" . }}
{{ include "holdfast.ownLabels" . }}
{{- end }}

{{- /* For what no selector of ours may find. */ -}}
{{- define "holdfast.ownLabels" -}}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- /*
The voters, then the learners of each region: a list of {name, component, role, region, replicaCount, resources, nodeSelector,
tolerations, affinity}. What a region does not say is as for the voters. Each becomes a StatefulSet, a Service and a budget.
*/ -}}
{{- define "holdfast.groups" -}}
{{- $name := include "holdfast.name" . -}}
{{- $voters := pick .Values "region" "replicaCount" "resources" "nodeSelector" "tolerations" "affinity" -}}
{{- $groups := list -}}
{{- if .Values.replicaCount -}}
{{-   $groups = append $groups (merge (dict "name" $name "component" "voters" "role" "voter") $voters) -}}
{{- end -}}
{{- range $learner := .Values.learners -}}
{{-   $group := dict "name" (printf "%s-%s" $name .region) "component" (printf "learners-%s" .region) "role" "learner" -}}
{{-   if gt (len $group.name) 52 -}}
{{-     fail (printf "learners: the StatefulSet name `%s` is longer than 52 characters; set a shorter fullnameOverride" $group.name) -}}
{{-   end -}}
{{-   range $groups -}}
{{-     if eq .name $group.name }}{{ fail (printf "learners: region `%s` is listed twice; list it once with a larger replicaCount" $learner.region) }}{{ end -}}
{{-   end -}}
{{-   range $key, $value := $voters -}}
{{-     $_ := set $group $key (ternary (get $learner $key) $value (hasKey $learner $key)) -}}
{{-   end -}}
{{-   $groups = append $groups $group -}}
{{- end -}}
{{- toYaml $groups -}}
{{- end }}

{{- /* Where this release answers: its voters, or the learners if it has only those. */ -}}
{{- define "holdfast.address" -}}
{{ (include "holdfast.groups" . | fromYamlArray | first).name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- /* The Secrets that `secrets` names, each once, however many of its keys are used: a JSON list. */ -}}
{{- define "holdfast.secretNames" -}}
{{- $names := list -}}
{{- range .Values.secrets }}{{ $names = append $names .name }}{{ end -}}
{{- $names | uniq | sortAlpha | toJson -}}
{{- end }}

{{- define "holdfast.image" -}}
{{- with .Values.image -}}
{{ $.Values.global.imageRegistry | default .registry }}/{{ .repository }}
{{- if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}
{{- end }}
{{- end }}

{{- /* No root, no privileges, nothing written but to volumes: the strictest of the Pod Security Standards. */ -}}
{{- define "holdfast.podSecurityContext" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
# Avoids changing the owner of every file at each start.
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "holdfast.securityContext" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}
