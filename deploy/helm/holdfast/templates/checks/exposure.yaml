{{- /* Refuses to open a release without authentication to the outside. Renders nothing. */ -}}
{{- if include "holdfast.isOpen" . }}
{{- $refusal := "%s would let anyone read and write all data, or call a proxy's upstream with its credentials: set token.enabled=true or config.auth, or set %s.allowUnauthenticated=true if something else restricts access" }}
{{- if and .Values.ingress.enabled (not .Values.ingress.allowUnauthenticated) }}{{ fail (printf $refusal "the ingress" "ingress") }}{{ end }}

{{- with .Values.service }}
{{-   if and (ne .type "ClusterIP") (not .allowUnauthenticated) }}
{{- /*  An upgrade that leaves an open Service as it is exposes nothing new. */}}
{{-     $installed := include "holdfast.installedConfig" $ | fromYaml }}
{{-     $service := lookup "v1" "Service" $.Release.Namespace (include "holdfast.groups" $ | fromYamlArray | first).name }}
{{-     if not (and $installed (not $installed.auth) (eq .type (dig "spec" "type" "" $service))) }}
{{-       fail (printf $refusal (printf "service.type=%s" .type) "service") }}
{{-     end }}
{{-   end }}
{{- end }}
{{- end }}
