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
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: client}]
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
  name: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
data:
  holdfastd.yaml: |
    auth:
      clients:
        jobs:
          rate: 500/s
          read:
          - '*'
          tokens:
          - jobs_token
          - jobs_token_next
          write:
          - job/*
        operator:
          admin: true
          certificates:
          - operator.holdfast.cache.svc
          read:
          - '*'
          write:
          - '*'
      public:
        read:
        - public/*
    cluster:
      discover:
      - holdfast-headless.cache.svc:7401
      expect: 5
    drain:
      endpoints_lag: 5s
    policies:
    - match: order/*
      upstream: orders
    secrets:
      jobs_token:
        file: /secrets/cache-tokens/jobs
      jobs_token_next:
        file: /secrets/cache-tokens/jobs-next
      orders_token:
        file: /secrets/upstreams/orders
    tls:
      admin:
        cert: /tls/client/tls.crt
        key: /tls/client/tls.key
      client:
        ca: /tls/client/ca.crt
        cert: /tls/client/tls.crt
        client_certificates: optional
        key: /tls/client/tls.key
        mode: permissive
      peer:
        allowed_names:
        - '*.holdfast-headless.cache.svc'
        ca: /tls/peer/ca.crt
        cert: /tls/peer/tls.crt
        key: /tls/peer/tls.key
    upstreams:
      orders:
        http:
          headers:
            x-api-key: ${secret:orders_token}
          url: https://orders.cache.svc/{key}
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
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
  ports:
    - {name: client, port: 7400, targetPort: client, appProtocol: tls}
    - {name: peer, port: 7401, targetPort: peer, appProtocol: tls}
    - {name: admin, port: 7402, targetPort: admin, appProtocol: https}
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
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: voters
  ports:
    - {name: client, port: 7400, targetPort: client, appProtocol: tls}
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
spec:
  replicas: 5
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
      annotations:
        # Covers only the settings that need a restart. The others are reloaded.
        checksum/config-of-start: 257778cda11ae3688af410926e9e8f8e8985243c75627aa96854b0006541ad56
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
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      containers:
        - name: holdfastd
          image: ghcr.io/holdfast/holdfast:VERSION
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
            - name: HOLDFAST__NODE__DATA_DIR
              value: /var/lib/holdfast/data
            - name: HOLDFAST__LISTEN__CLIENT
              value: 0.0.0.0:7400
            - name: HOLDFAST__LISTEN__PEER
              value: 0.0.0.0:7401
            - name: HOLDFAST__LISTEN__ADMIN
              value: 0.0.0.0:7402
            - name: HOLDFAST__ADVERTISE__CLIENT
              value: $(HOLDFAST__NODE__NAME).holdfast-headless.cache.svc:7400
            - name: HOLDFAST__ADVERTISE__PEER
              value: $(HOLDFAST__NODE__NAME).holdfast-headless.cache.svc:7401
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: admin, containerPort: 7402}
          startupProbe:
            httpGet: {path: /livez, port: admin, scheme: HTTPS}
            failureThreshold: 90
            periodSeconds: 10
          livenessProbe:
            httpGet: {path: /livez, port: admin, scheme: HTTPS}
            failureThreshold: 6
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: admin, scheme: HTTPS}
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
            - {name: tls-client, mountPath: /tls/client, readOnly: true}
            - {name: tls-peer, mountPath: /tls/peer, readOnly: true}
            - {name: secret-0, mountPath: /secrets/cache-tokens, readOnly: true}
            - {name: secret-1, mountPath: /secrets/upstreams, readOnly: true}
      volumes:
        - name: config
          configMap: {name: holdfast}
        - name: tls-client
          secret: {secretName: cache-client, defaultMode: 0440}
        - name: tls-peer
          secret: {secretName: cache-peer, defaultMode: 0440}
        - name: secret-0
          secret: {secretName: cache-tokens, defaultMode: 0440}
        - name: secret-1
          secret: {secretName: upstreams, defaultMode: 0440}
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
# Source: holdfast/templates/ingress.yaml
# Routes only to the client port. The admin port serves metrics without credentials.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
  annotations:
    nginx.ingress.kubernetes.io/backend-protocol: HTTPS
spec:
  ingressClassName: nginx
  tls:
  - hosts:
    - cache.example.com
    secretName: cache-ingress
  rules:
    - host: "cache.example.com"
      http:
        paths:
          - path: "/"
            pathType: Prefix
            backend: {service: {name: holdfast, port: {name: client}}}
---
# Source: holdfast/templates/monitoring.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  # Releases of the same name may share that namespace.
  name: holdfast-cache
  namespace: "monitoring"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
spec:
  namespaceSelector: {matchNames: ["cache"]}
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: headless
  endpoints:
    - port: admin
      interval: 15s
      # The alerts identify a cluster by its job, whose name must contain `holdfast`.
      relabelings:
        - {targetLabel: job, replacement: holdfast/holdfast}
        - sourceLabels:
          - __meta_kubernetes_pod_node_name
          targetLabel: machine
      metricRelabelings:
      - action: drop
        regex: process_.*
        sourceLabels:
        - __name__
      scrapeTimeout: 5s
      scheme: https
      tlsConfig:
        ca:
          configMap:
            key: ca.crt
            name: cache-ca
        serverName: holdfast.cache.svc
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
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "-1"
data:
  holdfastd.yaml: |
    auth:
      clients:
        jobs:
          rate: 500/s
          read:
          - '*'
          tokens:
          - jobs_token
          - jobs_token_next
          write:
          - job/*
        operator:
          admin: true
          certificates:
          - operator.holdfast.cache.svc
          read:
          - '*'
          write:
          - '*'
      public:
        read:
        - public/*
    cluster:
      discover:
      - holdfast-headless.cache.svc:7401
      expect: 5
    drain:
      endpoints_lag: 5s
    policies:
    - match: order/*
      upstream: orders
    secrets:
      jobs_token:
        file: /secrets/cache-tokens/jobs
      jobs_token_next:
        file: /secrets/cache-tokens/jobs-next
      orders_token:
        file: /secrets/upstreams/orders
    tls:
      admin:
        cert: /tls/client/tls.crt
        key: /tls/client/tls.key
      client:
        ca: /tls/client/ca.crt
        cert: /tls/client/tls.crt
        client_certificates: optional
        key: /tls/client/tls.key
        mode: permissive
      peer:
        allowed_names:
        - '*.holdfast-headless.cache.svc'
        ca: /tls/peer/ca.crt
        cert: /tls/peer/tls.crt
        key: /tls/peer/tls.key
    upstreams:
      orders:
        http:
          headers:
            x-api-key: ${secret:orders_token}
          url: https://orders.cache.svc/{key}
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
  containers:
    - name: holdfast
      image: ghcr.io/holdfast/holdfast:VERSION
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
        - {name: HOLDFAST_CA, value: "/tls/ca.crt"}
        - {name: HOLDFAST_CERT, value: "/tls/tls.crt"}
        - {name: HOLDFAST_ENDPOINTS, value: "holdfast.cache.svc:7400"}
        - {name: HOLDFAST_KEY, value: "/tls/tls.key"}
      resources:
        limits:
          memory: 128Mi
        requests:
          cpu: 10m
          memory: 32Mi
      volumeMounts:
      - mountPath: /tls
        name: tls
        readOnly: true
  volumes:
  - name: tls
    secret:
      defaultMode: 288
      secretName: cache-operator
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
      containers:
        - name: holdfastd
          image: ghcr.io/holdfast/holdfast:VERSION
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
            value: /tls/client,/tls/peer,/secrets/cache-tokens,/secrets/upstreams,/var/lib/holdfast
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
          - name: HOLDFAST__ADVERTISE__CLIENT
            value: $(HOLDFAST__NODE__NAME).holdfast-headless.cache.svc:7400
          - name: HOLDFAST__ADVERTISE__PEER
            value: $(HOLDFAST__NODE__NAME).holdfast-headless.cache.svc:7401
          volumeMounts:
          - mountPath: /etc/holdfast
            name: config
            readOnly: true
          - mountPath: /tls/client
            name: tls-client
            readOnly: true
          - mountPath: /tls/peer
            name: tls-peer
            readOnly: true
          - mountPath: /secrets/cache-tokens
            name: secret-0
            readOnly: true
          - mountPath: /secrets/upstreams
            name: secret-1
            readOnly: true
          - mountPath: /var/lib/holdfast
            name: data
      volumes:
        - emptyDir: {}
          name: data
        - configMap:
            name: holdfast-check-config
          name: config
        - name: tls-client
          secret:
            defaultMode: 288
            optional: true
            secretName: cache-client
        - name: tls-peer
          secret:
            defaultMode: 288
            optional: true
            secretName: cache-peer
        - name: secret-0
          secret:
            defaultMode: 288
            optional: true
            secretName: cache-tokens
        - name: secret-1
          secret:
            defaultMode: 288
            optional: true
            secretName: upstreams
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
      containers:
        - name: holdfast
          image: ghcr.io/holdfast/holdfast:VERSION
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          command: [holdfast]
          args: ["check-scale-down","--best-effort","holdfast-5","holdfast-6"]
          env:
            - {name: HOLDFAST_CA, value: "/tls/ca.crt"}
            - {name: HOLDFAST_CERT, value: "/tls/tls.crt"}
            - {name: HOLDFAST_ENDPOINTS, value: "holdfast.cache.svc:7400"}
            - {name: HOLDFAST_KEY, value: "/tls/tls.key"}
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts:
          - mountPath: /tls
            name: tls
            readOnly: true
      volumes:
      - name: tls
        secret:
          defaultMode: 288
          optional: true
          secretName: cache-operator
