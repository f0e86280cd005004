{{- /* Lets the init container read its machine's labels, and label the release's own pods. */ -}}
{{- if .Values.zoneLookup.enabled }}
{{- $account := include "holdfast.serviceAccount" . }}
{{- if not .Values.zoneLookup.image }}{{ fail "zoneLookup.enabled needs zoneLookup.image: an image with sh and kubectl" }}{{ end }}
{{- if not $account }}{{ fail "zoneLookup.enabled needs an account for its permissions: set serviceAccount.create=true" }}{{ end }}
{{- $pods := list }}
{{- range $group := include "holdfast.groups" . | fromYamlArray }}
{{-   range until (int .replicaCount) }}{{ $pods = append $pods (printf "%s-%d" $group.name .) }}{{ end }}
{{- end }}
{{- $rules := dict
  "ClusterRole" (dict "apiGroups" (list "") "resources" (list "nodes") "verbs" (list "get"))
  "Role" (dict "apiGroups" (list "") "resources" (list "pods") "resourceNames" $pods "verbs" (list "get" "patch")) }}
{{- /* The name of a ClusterRole must be unique across namespaces. */}}
{{- $name := printf "%s-zone-lookup.%s" (include "holdfast.name" .) .Release.Namespace }}
{{- range $kind, $rule := $rules }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.labels" $ | nindent 4 }}
  {{- include "holdfast.annotations" (list $) }}
rules:
  {{- toYaml (list $rule) | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.labels" $ | nindent 4 }}
  {{- include "holdfast.annotations" (list $) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ quote $account }}, namespace: {{ quote $.Release.Namespace }}}
{{- end }}
{{- end }}
