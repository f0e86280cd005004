---
# Source: holdfast/templates/networkpolicy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cache
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    team: platform
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: client}, {port: redis}, {port: proxy-8080}]
      from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: web
        # The command line runs in the nodes' pods, in `helm test` and in backups.
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
              app.kubernetes.io/instance: holdfast
        - podSelector:
            matchLabels:
              app.kubernetes.io/instance: holdfast
              app.kubernetes.io/component: test
        - podSelector:
            matchLabels:
              app.kubernetes.io/instance: holdfast
              app.kubernetes.io/component: backup
    - ports: [{port: peer}]
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
              app.kubernetes.io/instance: holdfast
    # Authenticated callers reach data here too, so restricting clients restricts this port. Kubelet probes need no rule.
    - ports: [{port: admin}]
      from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: web
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
              app.kubernetes.io/instance: holdfast
---
# Source: holdfast/templates/poddisruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cache
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    team: platform
    app.kubernetes.io/component: voters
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
# Source: holdfast/templates/config.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: cache
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    team: platform
data:
  holdfastd.yaml: |
    cluster:
      discover:
      - cache-headless.cache.svc:7401
      expect: 3
    drain:
      endpoints_lag: 5s
    proxies:
      api:
        listen: 0.0.0.0:8080
        upstream: api
    security:
      insecure: true
    upstreams:
      api:
        http:
          url: https://api.example.com
---
# Source: holdfast/templates/extra.yaml
apiVersion: v1
data:
  of: 'holdfast'
kind: ConfigMap
metadata:
  name: 'holdfast-origin'
---
# Source: holdfast/templates/services.yaml
# Peer discovery and Prometheus scraping. Includes pods that are not ready.
apiVersion: v1
kind: Service
metadata:
  name: cache-headless
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    team: platform
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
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
  name: cache
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    team: platform
    app.kubernetes.io/component: voters
  annotations:
    networking.gke.io/load-balancer-type: Internal
spec:
  type: LoadBalancer
  selector:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: voters
  ports:
    - {name: client, port: 7400, targetPort: client, appProtocol: grpc, nodePort: 30400}
    - {name: redis, port: 6379, targetPort: redis, appProtocol: redis, nodePort: 30379}
    - {name: proxy-8080, port: 8080, targetPort: proxy-8080, appProtocol: http}
---
# Source: holdfast/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cache
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    team: platform
    app.kubernetes.io/component: voters
spec:
  replicas: 3
  serviceName: cache-headless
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
        team: platform
      annotations:
        # Covers only the settings that need a restart. The others are reloaded.
        checksum/config-of-start: c51124b894418d7e0a042bdd46aebb9019720c1696e7068670f6f478b411b4c4
    spec:
      automountServiceAccountToken: false
      # SIGTERM drains: no preStop hook is needed.
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      imagePullSecrets:
      - name: registry
      tolerations:
      - effect: NoSchedule
        key: dedicated
        operator: Equal
        value: cache
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/instance: holdfast
            topologyKey: kubernetes.io/hostname
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: voters
            app.kubernetes.io/instance: holdfast
            app.kubernetes.io/name: holdfast
        maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      containers:
        - name: holdfastd
          image: registry.example.com/holdfast/holdfast@sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08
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
            - --listen-admin=0.0.0.0:7402
          env:
            - name: HOLDFAST__NODE__NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: HOLDFAST__NODE__ROLE
              value: voter
            - name: HOLDFAST__NODE__DATA_DIR
              value: /var/lib/holdfast/data
            - name: HOLDFAST__LISTEN__CLIENT
              value: 0.0.0.0:7400
            - name: HOLDFAST__LISTEN__PEER
              value: 0.0.0.0:7401
            - name: HOLDFAST__LISTEN__ADMIN
              value: 0.0.0.0:7402
            - name: HOLDFAST__LISTEN__RESP
              value: 0.0.0.0:6379
            - name: HOLDFAST__ADVERTISE__CLIENT
              value: $(HOLDFAST__NODE__NAME).cache-headless.cache.svc:7400
            - name: HOLDFAST__ADVERTISE__PEER
              value: $(HOLDFAST__NODE__NAME).cache-headless.cache.svc:7401
            - name: OTEL_EXPORTER_OTLP_ENDPOINT
              value: http://collector.tracing.svc:4317
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: admin, containerPort: 7402}
            - {name: redis, containerPort: 6379}
            - {name: proxy-8080, containerPort: 8080}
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
            - mountPath: /etc/ssl/certs
              name: roots
              readOnly: true
      volumes:
        - name: config
          configMap: {name: cache}
        - configMap:
            name: company-roots
          name: roots
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Delete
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
        storageClassName: fast
        resources: {requests: {storage: 10Gi}}
---
# Source: holdfast/templates/checks/config.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: cache-check-config
  labels:
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    team: platform
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "-1"
data:
  holdfastd.yaml: |
    cluster:
      discover:
      - cache-headless.cache.svc:7401
      expect: 3
    drain:
      endpoints_lag: 5s
    proxies:
      api:
        listen: 0.0.0.0:8080
        upstream: api
    security:
      insecure: true
    upstreams:
      api:
        http:
          url: https://api.example.com
---
# Source: holdfast/templates/tests/health.yaml
# `helm test`: exits with 8 and prints the cause if a member is missing, lagging or out of disk space.
apiVersion: v1
kind: Pod
metadata:
  name: cache-test
  labels:
    app.kubernetes.io/component: test
    app.kubernetes.io/instance: holdfast
    team: platform
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    runAsGroup: 65532
    runAsNonRoot: true
    runAsUser: 65532
    seccompProfile:
      type: RuntimeDefault
  imagePullSecrets:
  - name: registry
  tolerations:
  - effect: NoSchedule
    key: dedicated
    operator: Equal
    value: cache
  containers:
    - name: holdfast
      image: registry.example.com/holdfast/holdfast@sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08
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
        - {name: HOLDFAST_ENDPOINTS, value: "cache.cache.svc:7400"}
        - name: OTEL_EXPORTER_OTLP_ENDPOINT
          value: http://collector.tracing.svc:4317
      resources:
        limits:
          memory: 128Mi
        requests:
          cpu: 10m
          memory: 32Mi
---
# Source: holdfast/templates/checks/config.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: cache-check-config
  labels:
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    team: platform
  annotations:
    helm.sh/hook: pre-upgrade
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
        team: platform
      annotations:
        linkerd.io/inject: disabled
        sidecar.istio.io/inject: "false"
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      imagePullSecrets:
      - name: registry
      tolerations:
      - effect: NoSchedule
        key: dedicated
        operator: Equal
        value: cache
      containers:
        - name: holdfastd
          image: registry.example.com/holdfast/holdfast@sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08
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
            value: /var/lib/holdfast,/etc/ssl/certs
          - name: HOLDFAST__NODE__NAME
            valueFrom:
              fieldRef:
                fieldPath: metadata.name
          - name: HOLDFAST__NODE__ROLE
            value: voter
          - name: HOLDFAST__NODE__DATA_DIR
            value: /var/lib/holdfast/data
          - name: HOLDFAST__LISTEN__CLIENT
            value: 0.0.0.0:7400
          - name: HOLDFAST__LISTEN__PEER
            value: 0.0.0.0:7401
          - name: HOLDFAST__LISTEN__ADMIN
            value: 0.0.0.0:7402
          - name: HOLDFAST__LISTEN__RESP
            value: 0.0.0.0:6379
          - name: HOLDFAST__ADVERTISE__CLIENT
            value: $(HOLDFAST__NODE__NAME).cache-headless.cache.svc:7400
          - name: HOLDFAST__ADVERTISE__PEER
            value: $(HOLDFAST__NODE__NAME).cache-headless.cache.svc:7401
          - name: OTEL_EXPORTER_OTLP_ENDPOINT
            value: http://collector.tracing.svc:4317
          volumeMounts:
          - mountPath: /etc/holdfast
            name: config
            readOnly: true
          - mountPath: /var/lib/holdfast
            name: data
          - mountPath: /etc/ssl/certs
            name: roots
            readOnly: true
      volumes:
        - emptyDir: {}
          name: data
        - configMap:
            name: cache-check-config
          name: config
        - configMap:
            name: company-roots
            optional: true
          name: roots
---
# Source: holdfast/templates/checks/scale-down.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: cache-check-scale-down
  labels:
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    team: platform
  annotations:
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
        team: platform
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      imagePullSecrets:
      - name: registry
      tolerations:
      - effect: NoSchedule
        key: dedicated
        operator: Equal
        value: cache
      containers:
        - name: holdfast
          image: registry.example.com/holdfast/holdfast@sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          command: [holdfast]
          args: ["check-scale-down","--best-effort","cache-3","cache-4","cache-5","cache-6"]
          env:
            - {name: HOLDFAST_ENDPOINTS, value: "cache.cache.svc:7400"}
            - name: OTEL_EXPORTER_OTLP_ENDPOINT
              value: http://collector.tracing.svc:4317
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
