{{- /*
Names, labels and the groups of nodes.

`helm upgrade --reuse-values` keeps the defaults of the previously installed chart. A template must therefore tolerate the
absence of a value that the latest release's chart lacks. The schema's `required` refuses defaults that are older still.
*/ -}}

{{- define "holdfast.appName" -}}
{{ .Values.nameOverride | default .Chart.Name }}
{{- end }}

{{- /* Short enough for what is put behind it: `-headless`, a region. */ -}}
{{- define "holdfast.name" -}}
{{- $app := include "holdfast.appName" . -}}
{{- $usual := ternary .Release.Name (printf "%s-%s" .Release.Name $app) (contains $app .Release.Name) -}}
{{- .Values.fullnameOverride | default $usual | trunc 43 | trimSuffix "-" -}}
{{- end }}

{{- /* Pods are POD.DOMAIN. It ends at `svc`, so that it holds whatever the cluster's own domain is. */ -}}
{{- define "holdfast.domain" -}}
{{ include "holdfast.name" . }}-headless.{{ .Release.Namespace }}.svc
{{- end }}

{{- /* What never changes in the life of a release. Selectors and the labels of volume claims cannot: no version here. */ -}}
{{- define "holdfast.selector" -}}
app.kubernetes.io/name: {{ include "holdfast.appName" . }}
app.kubernetes.io/instance: {{ .Release.Name | toYaml }}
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

{{- /* An `annotations` field with `commonAnnotations` and the given maps, or nothing: (list $ MAP...). */ -}}
{{- define "holdfast.annotations" -}}
{{- $all := deepCopy ((first .).Values.commonAnnotations | default dict) -}}
{{- range rest . }}{{ $all = mergeOverwrite $all (. | default dict) }}{{ end -}}
{{- with $all }}{{ toYaml (dict "annotations" .) | nindent 2 }}{{ end -}}
{{- end }}

{{- /*
The same for a claim that must outlive its manifest, under Helm, Argo CD and Flux: (list $ MAP). Argo CD takes Helm's
policy only for `Delete=false`. The user's sync options stay, except those that could delete the claim.
*/ -}}
{{- define "holdfast.keptClaimAnnotations" -}}
{{- $given := merge (dict) (last . | default dict) ((first .).Values.commonAnnotations | default dict) -}}
{{- $options := list "Prune=false" "Delete=false" -}}
{{- range get $given "argocd.argoproj.io/sync-options" | nospace | splitList "," | compact -}}
{{-   if not (regexMatch "^(Prune|Delete|Replace|Force)=" .) }}{{ $options = append $options . }}{{ end -}}
{{- end -}}
{{- $kept := dict "helm.sh/resource-policy" "keep" "kustomize.toolkit.fluxcd.io/prune" "disabled" "argocd.argoproj.io/sync-options" (join "," $options) -}}
{{- /* Without the first, the application is out of sync for as long as the claim exists. */ -}}
{{- include "holdfast.annotations" (list (first .) (dict "argocd.argoproj.io/compare-options" "IgnoreExtraneous") $given $kept) -}}
{{- end }}

{{- /* The non-empty entries of a map as fields, each on a new line: (list INDENT MAP). */ -}}
{{- define "holdfast.fields" -}}
{{- range $key, $value := last . -}}
{{-   if $value }}{{ toYaml (dict $key $value) | nindent (first $) }}{{ end -}}
{{- end -}}
{{- end }}

{{- /* The fields of `service` or `externalAccess` that Kubernetes accepts only for some types of Service. */ -}}
{{- define "holdfast.fieldsOfServiceType" -}}
{{- if ne .type "ClusterIP" }}{{ include "holdfast.fields" (list 2 (pick . "externalTrafficPolicy")) }}{{ end -}}
{{- if eq .type "LoadBalancer" }}{{ include "holdfast.fields" (list 2 (pick . "loadBalancerClass" "loadBalancerSourceRanges")) }}{{ end -}}
{{- end }}

{{- /* Non-empty while all nodes are meant to be stopped. */ -}}
{{- define "holdfast.stopped" -}}
{{- if or .Values.suspend .Values.recovery.pod .Values.restore.snapshot }}true{{ end -}}
{{- end }}

{{- /* Non-empty if the values place each shard on a subset of the nodes. */ -}}
{{- define "holdfast.isPlaced" -}}
{{- if has (toString ((.Values.config).cluster).replicas) (list "3" "5") }}true{{ end -}}
{{- end }}

{{- /*
Non-empty if the values restrict clients and ask for scraping, but do not say where Prometheus runs. An empty
`networkPolicy.monitoring` does say so: Prometheus is one of the clients, or another policy admits it.
*/ -}}
{{- define "holdfast.hasUnlistedScraper" -}}
{{- $isScraped := .Values.metrics.serviceMonitor.enabled -}}
{{- range .Values.extraObjects -}}
{{-   if has .kind (list "ServiceMonitor" "PodMonitor" "ScrapeConfig") }}{{ $isScraped = true }}{{ end -}}
{{- end -}}
{{- range list .Values.podAnnotations .Values.service.annotations .Values.commonAnnotations -}}
{{-   if eq "true" (get (. | default dict) "prometheus.io/scrape") }}{{ $isScraped = true }}{{ end -}}
{{- end -}}
{{- if and $isScraped .Values.networkPolicy.clients (not (kindIs "slice" .Values.networkPolicy.monitoring)) }}true{{ end -}}
{{- end }}

{{- /*
The voters, then the learners of each region: a list of {name, component, role, region, zone, replicaCount} and the
scheduling values, which a region inherits from the voters. Each becomes a StatefulSet, a Service and a budget.
*/ -}}
{{- define "holdfast.groups" -}}
{{- $name := include "holdfast.name" . -}}
{{- $voters := pick .Values "region" "replicaCount" "resources" "nodeSelector" "tolerations" "affinity" -}}
{{- $_ := set $voters "topologySpreadConstraints" (.Values.topologySpreadConstraints | default list) -}}
{{- $groups := list -}}
{{- if .Values.replicaCount -}}
{{-   $groups = append $groups (merge (dict "name" $name "component" "voters" "role" "voter") $voters) -}}
{{- end -}}
{{- range $learner := .Values.learners -}}
{{-   $group := dict "name" (printf "%s-%s" $name .region) "component" (printf "learners-%s" .region) "role" "learner" "zone" .zone -}}
{{-   if gt (len $group.name) 52 -}}
{{-     fail (printf "learners: the StatefulSet name `%s` is longer than 52 characters; set a shorter fullnameOverride" $group.name) -}}
{{-   end -}}
{{-   range $groups -}}
{{-     if eq .name $group.name }}{{ fail (printf "learners: region `%s` is listed twice; list it once with a larger replicaCount" $learner.region) }}{{ end -}}
{{-   end -}}
{{-   range $key, $value := $voters }}{{ $_ := set $group $key $value }}{{ end -}}
{{-   range $key, $value := $learner }}{{ $_ := set $group $key $value }}{{ end -}}
{{-   $groups = append $groups $group -}}
{{- end -}}
{{- toYaml $groups -}}
{{- end }}

{{- /* The group that jobs connect to: a promoted region, otherwise the voters, otherwise the first learners. */ -}}
{{- define "holdfast.mainGroup" -}}
{{- $groups := include "holdfast.groups" . | fromYamlArray -}}
{{- $main := first $groups -}}
{{- range $groups }}{{ if eq .role "voter" }}{{ $main = . }}{{ end }}{{ end -}}
{{- toYaml $main -}}
{{- end }}

{{- define "holdfast.address" -}}
{{ (include "holdfast.mainGroup" . | fromYaml).name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- /* The Secrets of `secrets` and of the token, each once, however many of its keys are used: a JSON list. */ -}}
{{- define "holdfast.secretNames" -}}
{{- $names := list -}}
{{- range include "holdfast.secrets" . | fromYaml }}{{ $names = append $names .name }}{{ end -}}
{{- $names | uniq | sortAlpha | toJson -}}
{{- end }}

{{- define "holdfast.backupClaim" -}}
{{ .Values.backup.existingClaim | default (printf "%s-backup" (include "holdfast.name" .)) }}
{{- end }}

{{- /* A claim's `storageClassName` field, on a new line. "-" is the empty class: (list INDENT CLASS). */ -}}
{{- define "holdfast.storageClass" -}}
{{- with last . }}{{ toYaml (dict "storageClassName" (ternary "" . (eq . "-"))) | nindent (first $) }}{{ end -}}
{{- end }}

{{- /* The spec of a node's data claim. A StatefulSet cannot change it. */ -}}
{{- define "holdfast.dataClaimSpec" -}}
accessModes: [ReadWriteOnce]
{{- include "holdfast.storageClass" (list 0 .Values.persistence.storageClass) }}
resources: {requests: {storage: {{ .Values.persistence.size }}}}
{{- end }}

{{- /* The release's StatefulSets in the cluster: a YAML list of {name, replicas}. Empty for `helm template`. */ -}}
{{- define "holdfast.installedSets" -}}
{{- $selector := include "holdfast.selector" . | fromYaml -}}
{{- $sets := list -}}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items -}}
{{-   if deepEqual (omit (.spec.selector.matchLabels | default dict) "app.kubernetes.io/component") $selector -}}
{{-     $sets = append $sets (dict "name" .metadata.name "replicas" .spec.replicas) -}}
{{-   end -}}
{{- end -}}
{{- toYaml $sets -}}
{{- end }}

{{- /* A quantity in bytes, because the API server normalizes quantities: 1.5Gi is read back as 1536Mi. */ -}}
{{- define "holdfast.bytes" -}}
{{- $units := dict "m" 0.001 "" 1 "k" 1e3 "K" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15
  "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 -}}
{{- mulf (regexFind "^[0-9.]+" .) (get $units (regexFind "[A-Za-z]*$" .)) | ceil | int64 -}}
{{- end }}
