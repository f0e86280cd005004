{{- /* The release's token: whether there is one, and its Secret. token.yaml generates it. */ -}}

{{- /* The configuration that the nodes of the installed release mount. Empty for an install and for `helm template`. */ -}}
{{- define "holdfast.installedConfig" -}}
{{- dig "data" "holdfastd.yaml" "" (lookup "v1" "ConfigMap" .Release.Namespace (include "holdfast.name" .)) -}}
{{- end }}

{{- /* Non-empty if the values configure authentication apart from the token. */ -}}
{{- define "holdfast.hasOtherAuth" -}}
{{- if or (ne .Values.tls.source "none") (.Values.config).auth }}true{{ end -}}
{{- range .Values.extraEnv }}{{ if regexMatch "^HOLDFAST__AUTH(__|$)" .name }}true{{ end }}{{ end -}}
{{- end }}

{{- /*
The name of the token's Secret, or nothing without a token. With `auto`, an installed release keeps what it has, except
that removing its other authentication does not open it.
*/ -}}
{{- define "holdfast.tokenSecret" -}}
{{- $token := .Values.token | default dict -}}
{{- $isEnabled := $token.enabled -}}
{{- if not (kindIs "bool" $isEnabled) -}}
{{-   $installed := include "holdfast.installedConfig" . | fromYaml -}}
{{-   $wouldOpen := and $installed.auth (not (include "holdfast.hasOtherAuth" .)) -}}
{{-   $isEnabled = or $token.existingSecret (not $installed) ($installed.secrets).release_token $wouldOpen -}}
{{- end -}}
{{- if $isEnabled }}{{ $token.existingSecret | default (printf "%s-token" (include "holdfast.name" .)) }}{{ end -}}
{{- end }}

{{- /* The same, unless the user provides that Secret. */ -}}
{{- define "holdfast.generatedSecret" -}}
{{- if not (.Values.token).existingSecret }}{{ include "holdfast.tokenSecret" . }}{{ end -}}
{{- end }}

{{- /* The same, unless `extraEnv` gives the `holdfast` command another token. */ -}}
{{- define "holdfast.commandSecret" -}}
{{- $secret := include "holdfast.tokenSecret" . -}}
{{- range .Values.extraEnv }}{{ if has .name (list "HOLDFAST_TOKEN" "HOLDFAST_TOKEN_FILE") }}{{ $secret = "" }}{{ end }}{{ end -}}
{{- $secret -}}
{{- end }}

{{- /* Non-empty if clients need no credentials. */ -}}
{{- define "holdfast.isOpen" -}}
{{- if not (or (include "holdfast.hasOtherAuth" .) (include "holdfast.tokenSecret" .)) }}true{{ end -}}
{{- end }}

{{- /* The value `secrets`, and the token. */ -}}
{{- define "holdfast.secrets" -}}
{{- $secrets := deepCopy (.Values.secrets | default dict) -}}
{{- with include "holdfast.tokenSecret" . }}{{ $_ := set $secrets "release_token" (dict "name" . "key" "token") }}{{ end -}}
{{- toYaml $secrets -}}
{{- end }}
