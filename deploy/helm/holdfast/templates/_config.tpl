{{- /*
What becomes holdfastd.yaml: the chart's own settings, and over them `config` of the values. Who a pod is and where it
listens are variables of the pod (_pods.tpl), so that one file is right for all.
*/ -}}

{{- define "holdfast.config" -}}
{{- $own := include "holdfast.ownConfig" . | fromYaml -}}
{{- $given := tpl (include "holdfast.quoteBodyEscapes" (toYaml .Values.config)) . | fromYaml -}}
{{- with $given.Error }}{{ fail (printf "config is not valid YAML after template expansion: %s" .) }}{{ end -}}
{{- /* An empty `config.auth` must not remove the chart's clients. */ -}}
{{- if and $own.auth (not $given.auth) }}{{ $_ := unset $given "auth" }}{{ end -}}
{{- $config := mergeOverwrite $own $given -}}
{{- $_ := unset $config.cluster "max_feature_level" -}}
{{- /* During an upgrade or a rollback, pods of 0.1.4 read this file too, and have unsafe defaults without the key. */ -}}
{{- $_ = set $config "version" 2 -}}
{{- toYaml $config -}}
{{- end }}

{{- /* The `data` of a ConfigMap for /etc/holdfast. */ -}}
{{- define "holdfast.configFiles" -}}
holdfastd.yaml: |
  {{- include "holdfast.config" . | nindent 2 }}
{{ include "holdfast.levelFile" . }}: {{ include "holdfast.maxFeatureLevel" . | default "none" | quote }}
{{- end }}

{{- define "holdfast.maxFeatureLevel" -}}
{{ with ((.Values.config).cluster).max_feature_level }}{{ int64 . }}{{ end }}
{{- end }}

{{- /*
The file with `cluster.max_feature_level`, or `none`. In holdfastd.yaml, a rollback would lift the setting while the
newer pods still run. With the image in the file's name, those pods lose their file instead, and the level does not rise
without it.
*/ -}}
{{- define "holdfast.levelFile" -}}
max-feature-level-{{ include "holdfast.image" . | sha256sum | trunc 8 }}
{{- end }}

{{- /*
Quotes the escapes of request bodies, such as {{key} and ${{secret:name}, which `tpl` would take for actions. Actions are
matched whole, so that an escape inside one of their strings is left alone. {{1}} is a valid action, and stays one.
*/ -}}
{{- define "holdfast.quoteBodyEscapes" -}}
{{- $escape := `\{{2,}(key|[0-9]+|secret)(:[^{}\s]*)?\}` -}}
{{- $action := `\{\{("(\\.|[^"\\])*"|\x60[^\x60]*\x60|.)*?\}\}` -}}
{{- range regexFindAll (printf `(?s)\{\{[0-9]+\}\}|%s|%s|[^{]+|\{` $escape $action) . -1 -}}
{{-   if regexMatch (printf "^%s$" $escape) . }}{{ printf "{{ %q }}" . }}{{ else }}{{ . }}{{ end -}}
{{- end -}}
{{- end }}

{{- /*
All but what holdfastd reads again while it runs. The pods' template carries a checksum of this: only a change of it restarts
them. A section that is new to holdfastd is in it until it is left out here.
*/ -}}
{{- define "holdfast.configOfStart" -}}
{{- $config := include "holdfast.config" . | fromYaml -}}
{{- range $section, $key := dict "storage" "max_bytes" "security" "allowed_hosts" -}}
{{-   $rest := omit (get $config $section | default dict) $key -}}
{{-   $_ := unset $config $section -}}
{{-   if $rest }}{{ $_ = set $config $section $rest }}{{ end -}}
{{- end -}}
{{- $_ := set $config "cluster" (omit $config.cluster "expect" "discover") -}}
{{- range $name, $proxy := $config.proxies }}{{ $_ = set $config.proxies $name $proxy.listen }}{{ end -}}
{{- omit $config "version" "secrets" "upstreams" "policy_defaults" "policies" "tls" "auth" "limits" "logging" "drain" "doors" "failover" | toYaml -}}
{{- end }}

{{- define "holdfast.ownConfig" -}}
{{- $domain := include "holdfast.domain" . -}}
cluster:
  # Also the most voters there are: all nodes have to know when it grows.
  expect: {{ max 1 .Values.replicaCount }}
  # One name for all pods. It is resolved again at each dial.
  discover: {{ concat (ternary list (list (printf "%s:7401" $domain)) (empty .Values.replicaCount)) (.Values.peers | default list) | uniq | toJson }}
# Services and load balancers go on sending for a while to a pod that is told to stop.
drain: {endpoints_lag: 5s}
{{- if not .Values.persistence.enabled }}
# On disk, a pod that lost its volume would be a stranger under a member's name, and refused.
storage: {engine: memory}
{{- end }}
{{- $secrets := include "holdfast.secrets" . | fromYaml }}
{{- with $secrets }}
secrets:
  {{- range $name, $from := . }}
  {{ quote $name }}: {file: {{ printf "/secrets/%s/%s" $from.name $from.key | quote }}}
  {{- end }}
{{- end }}
{{- $clients := dict }}
{{- $admin := dict "read" (list "*") "write" (list "*") "admin" true }}
{{- if $secrets.release_token }}{{ $_ := set $clients "release_token" (merge (dict "tokens" (list "release_token")) $admin) }}{{ end }}
{{- if eq .Values.tls.source "none" }}
# Allows listening without TLS. Clients still need the credentials of `auth`.
security: {insecure: true}
{{- else }}
tls:
  client:
    cert: /tls/client/tls.crt
    key: /tls/client/tls.key
    ca: /tls/client/ca.crt
    client_certificates: optional
  peer:
    cert: /tls/peer/tls.crt
    key: /tls/peer/tls.key
    ca: /tls/peer/ca.crt
    # An issuer may serve more than this cluster.
    allowed_names: {{ include "holdfast.podNames" . | fromJsonArray | toJson }}
  admin:
    cert: /tls/client/tls.crt
    key: /tls/client/tls.key
{{- $_ := set $clients "operator" (merge (dict "certificates" (list (include "holdfast.operator" .))) $admin) }}
{{- end }}
{{- with $clients }}
auth: {clients: {{ toJson . }}}
{{- end }}
{{- end }}

{{- /* The Secret with a certificate: (list $ "peer"). */ -}}
{{- define "holdfast.tlsSecret" -}}
{{- $of := last . -}}
{{- with first . -}}
{{ get .Values.tls.secrets $of | default (printf "%s-%s-tls" (include "holdfast.name" .) $of) }}
{{- end }}
{{- end }}

{{- /* The name in the operator's certificate. */ -}}
{{- define "holdfast.operator" -}}
operator.{{ include "holdfast.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- /* What the nodes' certificates say of each pod: a JSON list. */ -}}
{{- define "holdfast.podNames" -}}
{{- $names := list (printf "*.%s" (include "holdfast.domain" .)) -}}
{{- if .Values.externalAccess.enabled }}{{ $names = append $names (printf "*.%s" .Values.externalAccess.domain) }}{{ end -}}
{{- toJson $names -}}
{{- end }}

{{- /* The ports of `config.proxies`: a JSON list of strings. */ -}}
{{- define "holdfast.proxyPorts" -}}
{{- $ports := list -}}
{{- range $name, $proxy := (.Values.config).proxies -}}
{{-   $listen := toString ($proxy).listen -}}
{{-   if not (regexMatch `^(0\.0\.0\.0|\[::\]):[1-9][0-9]{0,4}$` $listen) -}}
{{-     fail (printf "config.proxies.%s.listen must be reachable through the Service: write it like 0.0.0.0:8080, or [::]:8080 with IPv6" $name) -}}
{{-   end -}}
{{-   $ports = append $ports (splitList ":" $listen | last) -}}
{{- end -}}
{{- toJson $ports -}}
{{- end }}
