{{- $name := include "holdfast.name" . }}
{{- $scheme := ternary "HTTP" "HTTPS" (eq .Values.tls.source "none") }}
{{- $isStopped := include "holdfast.stopped" . | empty | not }}
{{- $secrets := include "holdfast.secretMounts" . | fromYamlArray }}
{{- $initContainers := .Values.extraInitContainers | default list }}
{{- if .Values.zoneLookup.enabled }}
{{-   $initContainers = append $initContainers (include "holdfast.zoneLookupContainer" . | fromYaml) }}
{{- end }}
{{- /* Lets the next upgrade tell these from what a webhook or a post-renderer added to the claim template. */}}
{{- $record := dict }}
{{- range $field, $entries := pick .Values.persistence "labels" "annotations" }}
{{-   with $entries }}{{ $_ := set $record (printf "holdfast/claim-%s" $field) (keys . | sortAlpha | join ",") }}{{ end }}
{{- end }}
{{- with .Values.persistence.storageClass }}{{ $_ := set $record "holdfast/claim-class" . }}{{ end }}
{{- /*
Before Kubernetes 1.34, a parallel StatefulSet's rollout ignores `minReadySeconds`, so the pod waits before it is ready.
Without a cluster, which alone knows kinds, the version may be just Helm's default.
*/}}
{{- $dnsSeconds := 30 }}
{{- $readiness := deepCopy (.Values.probes.readiness | default dict) }}
{{- if or (semverCompare "<1.34.0-0" .Capabilities.KubeVersion.Version) (not (.Capabilities.APIVersions.Has "v1/Secret")) }}
{{-   $_ := set $readiness "initialDelaySeconds" (max $dnsSeconds ($readiness.initialDelaySeconds | default 0)) }}
{{- end }}
{{- range $group := include "holdfast.groups" . | fromYamlArray }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .name }}
  labels:
    {{- include "holdfast.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ .component }}
  {{- include "holdfast.annotations" (list $ $record) }}
spec:
  replicas: {{ ternary 0 .replicaCount $isStopped }}
  serviceName: {{ $name }}-headless
  # A node becomes ready only together with its peers, both at bootstrap and after a full outage.
  podManagementPolicy: Parallel
  # Cluster DNS can return a pod's old address for 30 s. Wait until peers can reach it before restarting the next.
  minReadySeconds: {{ $dnsSeconds }}
  {{- include "holdfast.fields" (list 2 (pick $.Values "updateStrategy")) }}
  selector:
    matchLabels:
      {{- include "holdfast.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ .component }}
  template:
    metadata:
      labels:
        # No chart version here, so a new chart restarts nodes only if the pod changes.
        {{- include "holdfast.selector" $ | nindent 8 }}
        app.kubernetes.io/component: {{ .component }}
        {{- with merge (dict) ($.Values.podLabels | default dict) ($.Values.commonLabels | default dict) }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        # Covers only the settings that need a restart. The others are reloaded.
        checksum/config-of-start: {{ include "holdfast.configOfStart" $ | sha256sum }}
        {{- with $.Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: {{ $.Values.serviceAccount.automount | default false }}
      # SIGTERM drains: no preStop hook is needed.
      terminationGracePeriodSeconds: {{ $.Values.terminationGracePeriodSeconds }}
      {{- include "holdfast.podBasics" $ | nindent 6 }}
      {{- include "holdfast.fields" (list 6 (dict "serviceAccountName" (include "holdfast.serviceAccount" $) "priorityClassName" $.Values.priorityClassName)) }}
      {{- include "holdfast.fields" (list 6 (pick . "nodeSelector" "tolerations")) }}
      affinity:
        {{- if .affinity }}
        {{- toYaml .affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "holdfast.selector" $ | nindent 20 }}
                    app.kubernetes.io/component: {{ .component }}
        {{- end }}
      {{- $selector := set (include "holdfast.selector" $ | fromYaml) "app.kubernetes.io/component" .component }}
      {{- $zones := dict "topologyKey" "topology.kubernetes.io/zone" "maxSkew" 1 "whenUnsatisfiable" "ScheduleAnyway" }}
      {{- $constraints := .topologySpreadConstraints | default (list $zones) }}
      {{- range $constraints }}
      {{-   $_ := set . "labelSelector" (.labelSelector | default (dict "matchLabels" $selector)) }}
      {{- end }}
      {{- include "holdfast.fields" (list 6 (dict "topologySpreadConstraints" $constraints)) }}
      {{- include "holdfast.fields" (list 6 (dict "initContainers" $initContainers)) }}
      containers:
        - name: holdfastd
          {{- include "holdfast.containerBasics" $ | nindent 10 }}
          command: [holdfastd]
          args:
            - --config=/etc/holdfast/holdfastd.yaml
            {{- with $.Values.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            {{- include "holdfast.nodeEnv" (list $ $group) | nindent 12 }}
          {{- include "holdfast.fields" (list 10 (dict "envFrom" $.Values.extraEnvFrom)) }}
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: admin, containerPort: 7402}
            {{- if $.Values.service.redis }}
            - {name: redis, containerPort: 6379}
            {{- end }}
            {{- range include "holdfast.proxyPorts" $ | fromJsonArray }}
            - {name: proxy-{{ . }}, containerPort: {{ . }}}
            {{- end }}
          startupProbe:
            httpGet: {path: /livez, port: admin, scheme: {{ $scheme }}}
            {{- toYaml $.Values.probes.startup | nindent 12 }}
          livenessProbe:
            httpGet: {path: /livez, port: admin, scheme: {{ $scheme }}}
            {{- toYaml $.Values.probes.liveness | nindent 12 }}
          readinessProbe:
            {{- if eq $.Values.probes.type "grpc" }}
            grpc: {port: 7400}
            {{- else }}
            httpGet: {path: /readyz, port: admin, scheme: {{ $scheme }}}
            {{- end }}
            {{- with $readiness }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          resources:
            {{- toYaml .resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
            # Only directory mounts follow changes to a ConfigMap or Secret.
            - {name: config, mountPath: /etc/holdfast, readOnly: true}
            {{- range $secrets }}
            - {name: {{ .name }}, mountPath: {{ .path }}, readOnly: true}
            {{- end }}
            {{- with $.Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with $.Values.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        {{- range $secrets }}
        - name: {{ .name }}
          secret: {secretName: {{ toYaml .secret }}, defaultMode: 0440}
        {{- end }}
        {{- if $.Values.zoneLookup.enabled }}
        {{- include "holdfast.zoneLookupVolume" $ | fromYaml | list | toYaml | nindent 8 }}
        {{- end }}
        {{- with $.Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- with $.Values.persistence }}
  {{- if .enabled }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: {{ .retentionPolicy.whenDeleted }}
    # Stopping the nodes scales to zero, and must keep the volumes.
    whenScaled: {{ ternary "Retain" .retentionPolicy.whenScaled $isStopped }}
  volumeClaimTemplates:
    - metadata:
        name: data
        # These labels are immutable, so they include neither the version nor `commonLabels`.
        labels:
          {{- include "holdfast.selector" $ | nindent 10 }}
          {{- with .labels }}
          {{- toYaml . | nindent 10 }}
          {{- end }}
        {{- include "holdfast.fields" (list 8 (pick . "annotations")) }}
      spec:
        {{- include "holdfast.dataClaimSpec" $ | nindent 8 }}
  {{- else }}
        - name: data
          emptyDir: {}
  {{- end }}
  {{- end }}
{{- end }}
