---
# Source: holdfast/templates/networkpolicy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
  annotations:
    example.com/owner: platform
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: client}, {port: redis}]
    - ports: [{port: peer}]
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
              app.kubernetes.io/instance: holdfast
    # Authenticated callers reach data here too, so restricting clients restricts this port. Kubelet probes need no rule.
    - ports: [{port: admin}]
---
# Source: holdfast/templates/poddisruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    app.kubernetes.io/component: voters
  annotations:
    example.com/owner: platform
spec:
  maxUnavailable: 1
  # A pod that is not ready must not block draining its machine.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: voters
---
# Source: holdfast/templates/serviceaccount.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "holdfast"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
  annotations:
    example.com/owner: platform
automountServiceAccountToken: false
---
# Source: holdfast/templates/config.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
  annotations:
    example.com/owner: platform
data:
  holdfastd.yaml: |
    cluster:
      autopilot:
        replace_dead_after: 10min
      discover:
      - holdfast-headless.cache.svc:7401
      expect: 3
      leader_regions:
      - "1"
    drain:
      endpoints_lag: 5s
    node:
      zone: a
    security:
      insecure: true
---
# Source: holdfast/templates/services.yaml
# Peer discovery and Prometheus scraping. Includes pods that are not ready.
apiVersion: v1
kind: Service
metadata:
  name: holdfast-headless
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    app.kubernetes.io/component: headless
  annotations:
    example.com/owner: platform
spec:
  clusterIP: None
  ipFamilies:
  - IPv6
  ipFamilyPolicy: SingleStack
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
  ports:
    - {name: client, port: 7400, targetPort: client, appProtocol: grpc}
    - {name: peer, port: 7401, targetPort: peer, appProtocol: grpc}
    - {name: admin, port: 7402, targetPort: admin, appProtocol: http}
    - {name: redis, port: 6379, targetPort: redis, appProtocol: redis}
---
# Source: holdfast/templates/services.yaml
# For applications: the ready nodes of one region.
apiVersion: v1
kind: Service
metadata:
  name: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    app.kubernetes.io/component: voters
  annotations:
    example.com/owner: platform
spec:
  type: ClusterIP
  ipFamilies:
  - IPv6
  ipFamilyPolicy: SingleStack
  selector:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: voters
  ports:
    - {name: client, port: 7400, targetPort: client, appProtocol: grpc}
    - {name: redis, port: 6379, targetPort: redis, appProtocol: redis}
---
# Source: holdfast/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    app.kubernetes.io/component: voters
  annotations:
    example.com/owner: platform
spec:
  replicas: 3
  serviceName: holdfast-headless
  # A node becomes ready only together with its peers, both at bootstrap and after a full outage.
  podManagementPolicy: Parallel
  # Cluster DNS can return a pod's old address for 30 s. Wait until peers can reach it before restarting the next.
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: voters
  template:
    metadata:
      labels:
        # No chart version here, so a new chart restarts nodes only if the pod changes.
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/instance: holdfast
        app.kubernetes.io/component: voters
        tier: cache
      annotations:
        # Covers only the settings that need a restart. The others are reloaded.
        checksum/config-of-start: eb85a9f8a709426457cb12189ba4998cdc3c5e251628a914fa4343182c7af14b
        linkerd.io/inject: enabled
    spec:
      automountServiceAccountToken: false
      # SIGTERM drains: no preStop hook is needed.
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false
      securityContext:
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      dnsConfig:
        options:
        - name: ndots
          value: "3"
      priorityClassName: important
      serviceAccountName: holdfast
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: holdfast
                    app.kubernetes.io/instance: holdfast
                    app.kubernetes.io/component: voters
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: voters
            app.kubernetes.io/instance: holdfast
            app.kubernetes.io/name: holdfast
        maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: DoNotSchedule
      containers:
        - name: holdfastd
          image: holdfast/holdfast:VERSION
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          command: [holdfastd]
          args:
            - --config=/etc/holdfast/holdfastd.yaml
          env:
            - name: HOLDFAST__NODE__NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: HOLDFAST__NODE__ROLE
              value: voter
            - name: HOLDFAST__NODE__REGION
              value: "1"
            - name: HOLDFAST__NODE__DATA_DIR
              value: /var/lib/holdfast/data
            - name: HOLDFAST__LISTEN__CLIENT
              value: '[::]:7400'
            - name: HOLDFAST__LISTEN__PEER
              value: '[::]:7401'
            - name: HOLDFAST__LISTEN__RESP
              value: '[::]:6379'
            - name: HOLDFAST__ADVERTISE__CLIENT
              value: $(HOLDFAST__NODE__NAME).holdfast-headless.cache.svc:7400
            - name: HOLDFAST__ADVERTISE__RESP
              value: $(HOLDFAST__NODE__NAME).holdfast-headless.cache.svc:6379
            - name: HOLDFAST__ADVERTISE__PEER
              value: $(HOLDFAST__NODE__NAME).holdfast-headless.cache.svc:7401
            - name: HOLDFAST__LISTEN__ADMIN
              value: '[::]:7402'
          envFrom:
          - secretRef:
              name: tracing
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: admin, containerPort: 7402}
            - {name: redis, containerPort: 6379}
          startupProbe:
            httpGet: {path: /livez, port: admin, scheme: HTTP}
            failureThreshold: 90
            periodSeconds: 10
          livenessProbe:
            httpGet: {path: /livez, port: admin, scheme: HTTP}
            failureThreshold: 6
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: admin, scheme: HTTP}
            failureThreshold: 2
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 250m
              memory: 2Gi
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
            # Only directory mounts follow changes to a ConfigMap or Secret.
            - {name: config, mountPath: /etc/holdfast, readOnly: true}
        - image: registry.example.com/loader:1.0
          name: loader
      volumes:
        - name: config
          configMap: {name: holdfast}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    # Stopping the nodes scales to zero, and must keep the volumes.
    whenScaled: Retain
  volumeClaimTemplates:
    - metadata:
        name: data
        # These labels are immutable, so they include neither the version nor `commonLabels`.
        labels:
          app.kubernetes.io/name: holdfast
          app.kubernetes.io/instance: holdfast
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
---
# Source: holdfast/templates/backup.yaml
apiVersion: batch/v1
kind: CronJob
metadata:
  name: holdfast-backup
  labels:
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
  annotations:
    example.com/owner: platform
spec:
  schedule: "@hourly"
  suspend: false
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A stuck job would block all later ones.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels:
            app.kubernetes.io/component: backup
            app.kubernetes.io/instance: holdfast
          annotations:
            config.alpha.linkerd.io/proxy-enable-native-sidecar: "true"
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            fsGroupChangePolicy: OnRootMismatch
            runAsNonRoot: true
            seccompProfile:
              type: RuntimeDefault
          dnsConfig:
            options:
            - name: ndots
              value: "3"
          serviceAccountName: holdfast
          containers:
            - name: holdfast
              image: holdfast/holdfast:VERSION
              imagePullPolicy: IfNotPresent
              securityContext:
                allowPrivilegeEscalation: false
                capabilities:
                  drop:
                  - ALL
                readOnlyRootFilesystem: true
              command: [holdfast]
              args: ["snapshot","save","/backups","--keep=24","--timeout=1min"]
              env:
                - {name: HOLDFAST_ENDPOINTS, value: "holdfast.cache.svc:7400"}
                - name: HOLDFAST__LISTEN__ADMIN
                  value: '[::]:7402'
              resources:
                limits:
                  memory: 128Mi
                requests:
                  cpu: 10m
                  memory: 32Mi
              envFrom:
              - secretRef:
                  name: tracing
                  optional: true
              volumeMounts:
              - mountPath: /backups
                name: backups
          volumes:
          - name: backups
            persistentVolumeClaim:
              claimName: cache-backups
---
# Source: holdfast/templates/checks/config.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: holdfast-check-config
  labels:
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
  annotations:
    example.com/owner: platform
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "-1"
data:
  holdfastd.yaml: |
    cluster:
      autopilot:
        replace_dead_after: 10min
      discover:
      - holdfast-headless.cache.svc:7401
      expect: 3
      leader_regions:
      - "1"
    drain:
      endpoints_lag: 5s
    node:
      zone: a
    security:
      insecure: true
---
# Source: holdfast/templates/tests/health.yaml
# `helm test`: exits with 8 and prints the cause if a member is missing, lagging or out of disk space.
apiVersion: v1
kind: Pod
metadata:
  name: holdfast-test
  labels:
    app.kubernetes.io/component: test
    app.kubernetes.io/instance: holdfast
  annotations:
    config.alpha.linkerd.io/proxy-enable-native-sidecar: "true"
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    fsGroupChangePolicy: OnRootMismatch
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  dnsConfig:
    options:
    - name: ndots
      value: "3"
  serviceAccountName: holdfast
  containers:
    - name: holdfast
      image: holdfast/holdfast:VERSION
      imagePullPolicy: IfNotPresent
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
      command: [holdfast]
      args: ["cluster","health"]
      env:
        - {name: HOLDFAST_ENDPOINTS, value: "holdfast.cache.svc:7400"}
        - name: HOLDFAST__LISTEN__ADMIN
          value: '[::]:7402'
      resources:
        limits:
          memory: 128Mi
        requests:
          cpu: 10m
          memory: 32Mi
      envFrom:
      - secretRef:
          name: tracing
          optional: true
---
# Source: holdfast/templates/checks/config.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: holdfast-check-config
  labels:
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
  annotations:
    example.com/owner: platform
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
    helm.sh/hook-weight: "0"
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        app.kubernetes.io/component: check-config
        app.kubernetes.io/instance: holdfast
      annotations:
        config.alpha.linkerd.io/proxy-enable-native-sidecar: "true"
        linkerd.io/inject: disabled
        sidecar.istio.io/inject: "false"
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      dnsConfig:
        options:
        - name: ndots
          value: "3"
      containers:
        - name: holdfastd
          image: holdfast/holdfast:VERSION
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          command: [holdfastd]
          args: [check-config, /etc/holdfast/holdfastd.yaml]
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
          env:
          - name: HOLDFAST_PENDING_DIRS
            value: /var/lib/holdfast
          - name: HOLDFAST__NODE__NAME
            valueFrom:
              fieldRef:
                fieldPath: metadata.name
          - name: HOLDFAST__NODE__ROLE
            value: voter
          - name: HOLDFAST__NODE__REGION
            value: "1"
          - name: HOLDFAST__NODE__DATA_DIR
            value: /var/lib/holdfast/data
          - name: HOLDFAST__LISTEN__CLIENT
            value: '[::]:7400'
          - name: HOLDFAST__LISTEN__PEER
            value: '[::]:7401'
          - name: HOLDFAST__LISTEN__RESP
            value: '[::]:6379'
          - name: HOLDFAST__ADVERTISE__CLIENT
            value: $(HOLDFAST__NODE__NAME).holdfast-headless.cache.svc:7400
          - name: HOLDFAST__ADVERTISE__RESP
            value: $(HOLDFAST__NODE__NAME).holdfast-headless.cache.svc:6379
          - name: HOLDFAST__ADVERTISE__PEER
            value: $(HOLDFAST__NODE__NAME).holdfast-headless.cache.svc:7401
          - name: HOLDFAST__LISTEN__ADMIN
            value: '[::]:7402'
          envFrom:
          - secretRef:
              name: tracing
              optional: true
          volumeMounts:
          - mountPath: /etc/holdfast
            name: config
            readOnly: true
          - mountPath: /var/lib/holdfast
            name: data
      volumes:
        - emptyDir: {}
          name: data
        - configMap:
            name: holdfast-check-config
          name: config
---
# Source: holdfast/templates/checks/scale-down.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: holdfast-check-scale-down
  labels:
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
  annotations:
    example.com/owner: platform
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
    helm.sh/hook-weight: "1"
spec:
  backoffLimit: 2
  ttlSecondsAfterFinished: 86400
  # A refusal is final. Only a failure to connect is retried.
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {operator: In, values: [6]}
  template:
    metadata:
      labels:
        app.kubernetes.io/component: test
        app.kubernetes.io/instance: holdfast
      annotations:
        config.alpha.linkerd.io/proxy-enable-native-sidecar: "true"
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      dnsConfig:
        options:
        - name: ndots
          value: "3"
      containers:
        - name: holdfast
          image: holdfast/holdfast:VERSION
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          command: [holdfast]
          args: ["check-scale-down","--best-effort","holdfast-3","holdfast-4","holdfast-5","holdfast-6"]
          env:
            - {name: HOLDFAST_ENDPOINTS, value: "holdfast.cache.svc:7400"}
            - name: HOLDFAST__LISTEN__ADMIN
              value: '[::]:7402'
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
          envFrom:
          - secretRef:
              name: tracing
              optional: true
