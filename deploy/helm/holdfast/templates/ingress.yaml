{{- if .Values.ingress.enabled }}
{{- $ingress := .Values.ingress }}
{{- if not $ingress.hosts }}{{ fail "ingress.hosts is empty: list a host, such as [{host: cache.example.com}]" }}{{ end }}
{{- $service := (include "holdfast.mainGroup" . | fromYaml).name }}
# Routes only to the client port and to proxies. The admin port serves metrics without credentials.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ include "holdfast.name" . }}
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
    {{- with $ingress.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- include "holdfast.annotations" (list . $ingress.annotations) }}
spec:
  {{- include "holdfast.fields" (list 2 (dict "ingressClassName" $ingress.className "tls" $ingress.tls)) }}
  rules:
    {{- range $ingress.hosts }}
    {{- $port := "client" }}
    {{- with .proxy }}
    {{-   $proxy := get ($.Values.config.proxies | default dict) . }}
    {{-   if not $proxy }}{{ fail (printf "ingress.hosts: config.proxies has no proxy `%s`; define it there, or omit `proxy` to route to the client port" .) }}{{ end }}
    {{-   $port = printf "proxy-%s" (toString $proxy.listen | splitList ":" | last) }}
    {{- end }}
    - host: {{ quote .host }}
      http:
        paths:
          {{- range .paths | default (list dict) }}
          - path: {{ .path | default "/" | quote }}
            pathType: {{ .pathType | default "Prefix" }}
            backend: {service: {name: {{ $service }}, port: {name: {{ $port }}}}}
          {{- end }}
    {{- end }}
{{- end }}
