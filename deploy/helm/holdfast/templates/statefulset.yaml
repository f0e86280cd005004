{{- $name := include "holdfast.name" . }}
{{- $tls := ne .Values.tls.source "none" }}
{{- $scheme := ternary "HTTPS" "HTTP" $tls }}
{{- $domain := .Values.externalAccess.domain | default (include "holdfast.domain" .) }}
{{- $secrets := include "holdfast.secretNames" . | fromJsonArray }}
{{- range include "holdfast.groups" . | fromYamlArray }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .name }}
  labels:
    {{- include "holdfast.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ .component }}
spec:
  replicas: {{ ternary 0 .replicaCount (ne $.Values.recovery.pod "") }}
  serviceName: {{ $name }}-headless
  # A node becomes ready only together with its peers, both at bootstrap and after a full outage.
  podManagementPolicy: Parallel
  # Cluster DNS can return a pod's old address for 30 s. Wait until peers can reach it before restarting the next.
  minReadySeconds: 30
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
        {{- with $.Values.commonLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        # Covers only the settings that need a restart. The others are reloaded.
        checksum/config-of-start: {{ include "holdfast.configOfStart" $ | sha256sum }}
    spec:
      automountServiceAccountToken: false
      # Service links would set HOLDFAST_* variables, which the `holdfast` command reads.
      enableServiceLinks: false
      # SIGTERM drains: no preStop hook is needed.
      terminationGracePeriodSeconds: 60
      securityContext:
        {{- include "holdfast.podSecurityContext" $ | nindent 8 }}
      {{- with $.Values.image.pullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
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
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "holdfast.selector" $ | nindent 14 }}
              app.kubernetes.io/component: {{ .component }}
      containers:
        - name: holdfastd
          image: {{ include "holdfast.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: [holdfastd]
          args:
            - --config=/etc/holdfast/holdfastd.yaml
            {{- with $.Values.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            - name: HOLDFAST__NODE__NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: HOLDFAST__NODE__ROLE
              value: {{ .role }}
            {{- with .region }}
            - name: HOLDFAST__NODE__REGION
              value: {{ . }}
            {{- end }}
            - name: HOLDFAST__NODE__DATA_DIR
              value: /var/lib/holdfast/data
            - name: HOLDFAST__LISTEN__CLIENT
              value: 0.0.0.0:7400
            - name: HOLDFAST__LISTEN__PEER
              value: 0.0.0.0:7401
            - name: HOLDFAST__LISTEN__ADMIN
              value: 0.0.0.0:7402
            {{- if $.Values.service.redis }}
            - name: HOLDFAST__LISTEN__RESP
              value: 0.0.0.0:6379
            {{- end }}
            - name: HOLDFAST__ADVERTISE__CLIENT
              value: $(HOLDFAST__NODE__NAME).{{ $domain }}:7400
            - name: HOLDFAST__ADVERTISE__PEER
              value: $(HOLDFAST__NODE__NAME).{{ $domain }}:7401
            {{- with $.Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: admin, containerPort: 7402}
            {{- if $.Values.service.redis }}
            - {name: redis, containerPort: 6379}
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
            {{- toYaml $.Values.probes.readiness | nindent 12 }}
          securityContext:
            {{- include "holdfast.securityContext" $ | nindent 12 }}
          resources:
            {{- toYaml .resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
            # Only directory mounts follow changes to a ConfigMap or Secret.
            - {name: config, mountPath: /etc/holdfast, readOnly: true}
            {{- if $tls }}
            - {name: tls-client, mountPath: /tls/client, readOnly: true}
            - {name: tls-peer, mountPath: /tls/peer, readOnly: true}
            {{- end }}
            {{- range $index, $secret := $secrets }}
            - {name: secret-{{ $index }}, mountPath: /secrets/{{ $secret }}, readOnly: true}
            {{- end }}
            {{- with $.Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        {{- if $tls }}
        - name: tls-client
          secret: {secretName: {{ include "holdfast.tlsSecret" (list $ "client") }}, defaultMode: 0440}
        - name: tls-peer
          secret: {secretName: {{ include "holdfast.tlsSecret" (list $ "peer") }}, defaultMode: 0440}
        {{- end }}
        {{- range $index, $secret := $secrets }}
        - name: secret-{{ $index }}
          secret: {secretName: {{ $secret }}, defaultMode: 0440}
        {{- end }}
        {{- with $.Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- with $.Values.persistence }}
  {{- if .enabled }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: {{ .retentionPolicy.whenDeleted }}
    # Recovery scales to zero and needs the volumes.
    whenScaled: {{ ternary .retentionPolicy.whenScaled "Retain" (eq $.Values.recovery.pod "") }}
  volumeClaimTemplates:
    - metadata:
        name: data
        # These labels are immutable, so they include neither the version nor `commonLabels`.
        labels:
          {{- include "holdfast.selector" $ | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .size }}}}
  {{- else }}
        - name: data
          emptyDir: {}
  {{- end }}
  {{- end }}
{{- end }}
