{{- if eq .Values.tls.source "certManager" }}
{{- $name := include "holdfast.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $issuer := .Values.tls.issuerRef }}
{{- if not $issuer.name }}
{{- $issuer = dict "name" (printf "%s-ca" $name) "kind" "Issuer" "group" "cert-manager.io" }}
# A self-signed CA for this release.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list $) }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list $) }}
spec:
  isCA: true
  commonName: {{ $name }}
  secretName: {{ $name }}-ca
  # Ten years, because replacing a CA requires all nodes to trust both the old and the new one for a while.
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-self-signed, kind: Issuer, group: cert-manager.io}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
  {{- include "holdfast.annotations" (list $) }}
spec:
  ca: {secretName: {{ $name }}-ca}
{{- end }}
{{- $podNames := include "holdfast.podNames" . | fromJsonArray }}
{{- /* localhost: for `kubectl port-forward`, and `holdfast` inside a pod. */ -}}
{{- $clusterDomain := .Values.clusterDomain | default "cluster.local" }}
{{- $clientNames := concat (list "localhost") $podNames (list (printf "*.%s.%s" (include "holdfast.domain" .) $clusterDomain)) }}
{{- range include "holdfast.groups" . | fromYamlArray }}
{{-   $clientNames = concat $clientNames (list .name (printf "%s.%s" .name $namespace) (printf "%s.%s.svc" .name $namespace) (printf "%s.%s.svc.%s" .name $namespace $clusterDomain)) }}
{{- end }}
{{- $clientNames = concat $clientNames (.Values.tls.extraDnsNames | default list) | uniq }}
{{- $certificates := dict
  "client" (dict "dnsNames" $clientNames "ipAddresses" (list "127.0.0.1" "::1") "usages" (list "server auth"))
  "peer" (dict "dnsNames" (append $podNames (include "holdfast.domain" .)) "usages" (list "server auth" "client auth"))
  "operator" (dict "dnsNames" (list (include "holdfast.operator" .)) "usages" (list "client auth")) }}
{{- range $of, $names := $certificates }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $of }}
  labels:
    {{- include "holdfast.labels" $ | nindent 4 }}
  {{- include "holdfast.annotations" (list $) }}
spec:
  secretName: {{ include "holdfast.tlsSecret" (list $ $of) }}
  {{- toYaml $names | nindent 2 }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef:
    {{- toYaml $issuer | nindent 4 }}
{{- end }}
{{- end }}
