{{- /* Parts of pod specs that the nodes and the jobs have in common. */ -}}

{{- /*
The image's name without its tag, or nothing if the values name none. In a public registry, holdfast/holdfast is someone
else's, unless this chart was released with that image.
*/ -}}
{{- define "holdfast.imageName" -}}
{{- with .Values.image -}}
{{-   $name := list (($.Values.global).imageRegistry | default .registry) .repository | compact | join "/" -}}
{{-   $isPublic := regexMatch `^((ghcr|docker|quay)\.io/)?holdfast/holdfast$` $name -}}
{{-   $isReleased := contains (printf " %s:" $name) (toJson $.Chart.Annotations) -}}
{{-   if or (not $isPublic) $isReleased (eq .pullPolicy "Never") }}{{ $name }}{{ end -}}
{{- end -}}
{{- end }}

{{- /* Without an image, the chart still renders, for linters. The domain `invalid` never resolves. */ -}}
{{- define "holdfast.image" -}}
{{- with .Values.image -}}
{{ include "holdfast.imageName" $ | default "set-image-registry.invalid/holdfast" }}
{{- if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}
{{- end }}
{{- end }}

{{- /* Replaces top-level keys of the defaults; null or "" removes a key: (list DEFAULTS OVERRIDES). */ -}}
{{- define "holdfast.override" -}}
{{- $result := first . -}}
{{- range $key, $value := last . | default dict -}}
{{-   if or (kindIs "invalid" $value) (deepEqual $value "") }}{{ $_ := unset $result $key }}{{ else }}{{ $_ := set $result $key $value }}{{ end -}}
{{- end -}}
{{- toYaml $result -}}
{{- end }}

{{- /* The defaults meet the Pod Security Standard `restricted`. OnRootMismatch avoids a recursive chown at each start. */ -}}
{{- define "holdfast.podBasics" -}}
{{- $defaults := dict "runAsNonRoot" true "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532
  "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- /* Service links would set HOLDFAST_* variables, which the `holdfast` command reads. */ -}}
enableServiceLinks: false
securityContext:
  {{- include "holdfast.override" (list $defaults .Values.podSecurityContext) | nindent 2 }}
{{- $pullSecrets := .Values.image.pullSecrets | default list }}
{{- range (.Values.global).imagePullSecrets }}
{{-   $pullSecrets = append $pullSecrets (ternary (dict "name" .) . (kindIs "string" .)) }}
{{- end }}
{{- include "holdfast.fields" (list 0 (dict "imagePullSecrets" (uniq $pullSecrets))) }}
{{- include "holdfast.fields" (list 0 (pick .Values "runtimeClassName" "schedulerName" "dnsPolicy" "dnsConfig" "hostAliases")) }}
{{- end }}

{{- define "holdfast.containerBasics" -}}
{{- $defaults := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) -}}
image: {{ include "holdfast.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  {{- include "holdfast.override" (list $defaults .Values.securityContext) | nindent 2 }}
{{- end }}

{{- define "holdfast.serviceAccount" -}}
{{- with .Values.serviceAccount }}{{ .name | default (ternary (include "holdfast.name" $) "" (eq true (.create | default false))) }}{{ end -}}
{{- end }}

{{- /* A node's environment as a YAML list. `extraEnv` replaces variables of the same name: (list $ GROUP). */ -}}
{{- define "holdfast.nodeEnv" -}}
{{- $root := first . -}}
{{- $group := last . -}}
{{- $values := $root.Values -}}
{{- $extra := $values.extraEnv | default list -}}
{{- $replaced := list -}}
{{- range $extra }}{{ $replaced = append $replaced .name }}{{ end -}}
{{- $isIPv6 := or (has "IPv6" ($values.service.ipFamilies | default list)) (contains "DualStack" ($values.service.ipFamilyPolicy | default "")) -}}
{{- $host := $values.listenAddress | default (ternary "::" "0.0.0.0" $isIPv6) | trimAll "[]" -}}
{{- if contains ":" $host }}{{ $host = printf "[%s]" $host }}{{ end -}}
{{- $pod := ternary "NODE_POD_NAME" "HOLDFAST__NODE__NAME" (has "HOLDFAST__NODE__NAME" $replaced) -}}
{{- $advertised := printf "$(%s).%s" $pod ($values.externalAccess.domain | default (include "holdfast.domain" $root)) -}}
{{- $env := list (dict "name" $pod "valueFrom" (dict "fieldRef" (dict "fieldPath" "metadata.name"))) -}}
{{- /* A missing label gives an empty variable, and so no zone. The quotes keep a zone such as `1` a string. */ -}}
{{- $zone := $group.zone -}}
{{- if and (or (include "holdfast.isPlaced" $root) $values.zoneLookup.enabled) (not $zone) (not (($values.config).node).zone) (not (has "HOLDFAST__NODE__ZONE" $replaced)) -}}
{{-   $env = append $env (dict "name" "NODE_POD_ZONE" "valueFrom" (dict "fieldRef" (dict "fieldPath" "metadata.labels['topology.kubernetes.io/zone']"))) -}}
{{-   $zone = `"$(NODE_POD_ZONE)"` -}}
{{- end -}}
{{- /* The engine goes with the pod's volume, even if the ConfigMap changes and Kubernetes then refuses the StatefulSet. */ -}}
{{- range list
  (list "NODE__ROLE" $group.role)
  (list "NODE__REGION" $group.region)
  (list "NODE__ZONE" $zone)
  (list "NODE__DATA_DIR" "/var/lib/holdfast/data")
  (list "CLUSTER__MAX_FEATURE_LEVEL" (printf "{file: /etc/holdfast/%s}" (include "holdfast.levelFile" $root)))
  (list "STORAGE__ENGINE" (ternary "rocksdb" "memory" $values.persistence.enabled))
  (list "LISTEN__CLIENT" (printf "%s:7400" $host))
  (list "LISTEN__PEER" (printf "%s:7401" $host))
  (list "LISTEN__ADMIN" (printf "%s:7402" $host))
  (list "LISTEN__RESP" (and $values.service.redis (printf "%s:6379" $host)))
  (list "ADVERTISE__CLIENT" (printf "%s:7400" $advertised))
  (list "ADVERTISE__PEER" (printf "%s:7401" $advertised)) -}}
{{-   $name := printf "HOLDFAST__%s" (first .) -}}
{{-   if and (last .) (not (has $name $replaced)) }}{{ $env = append $env (dict "name" $name "value" (last .)) }}{{ end -}}
{{- end -}}
{{- /* The memory engine passes snapshots through temporary files, and the root file system is read-only. */ -}}
{{- if not (or $values.persistence.enabled (has "TMPDIR" $replaced)) -}}
{{-   $env = append $env (dict "name" "TMPDIR" "value" "/var/lib/holdfast") -}}
{{- end -}}
{{- /* For `kubectl exec POD -- holdfast`. */ -}}
{{- with include "holdfast.commandSecret" $root -}}
{{-   $env = append $env (dict "name" "HOLDFAST_TOKEN_FILE" "value" (printf "/secrets/%s/token" .)) -}}
{{- end -}}
{{- concat $env $extra | toYaml -}}
{{- end }}

{{- /* The Secrets that a node mounts: a YAML list of {name, secret, path}. */ -}}
{{- define "holdfast.secretMounts" -}}
{{- $mounts := list -}}
{{- if ne .Values.tls.source "none" -}}
{{-   range $port := list "client" "peer" -}}
{{-     $mounts = append $mounts (dict "name" (printf "tls-%s" $port) "secret" (include "holdfast.tlsSecret" (list $ $port)) "path" (printf "/tls/%s" $port)) -}}
{{-   end -}}
{{- end -}}
{{- range $index, $secret := include "holdfast.secretNames" . | fromJsonArray -}}
{{-   $mounts = append $mounts (dict "name" (printf "secret-%d" $index) "secret" $secret "path" (printf "/secrets/%s" $secret)) -}}
{{- end -}}
{{- toYaml $mounts -}}
{{- end }}
