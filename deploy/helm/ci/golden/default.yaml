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
# Source: holdfast/templates/token.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: holdfast-create-token
  labels:
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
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
data:
  holdfastd.yaml: |
    auth:
      clients:
        release_token:
          admin: true
          read:
          - '*'
          tokens:
          - release_token
          write:
          - '*'
    cluster:
      discover:
      - holdfast-headless.cache.svc:7401
      expect: 3
    drain:
      endpoints_lag: 5s
    secrets:
      release_token:
        file: /secrets/holdfast-token/token
    security:
      insecure: true
    version: 2
  max-feature-level-HASH: "none"
---
# Source: holdfast/templates/token.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: holdfast-create-token
  labels:
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [holdfast-token], verbs: [get, create, patch]}
---
# Source: holdfast/templates/token.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: holdfast-create-token
  labels:
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: holdfast-create-token}
subjects:
  - {kind: ServiceAccount, name: holdfast-create-token, namespace: "cache"}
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
    - {name: client, port: 7400, targetPort: client, appProtocol: grpc}
    - {name: peer, port: 7401, targetPort: peer, appProtocol: grpc}
    - {name: admin, port: 7402, targetPort: admin, appProtocol: http}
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
    - {name: client, port: 7400, targetPort: client, appProtocol: grpc}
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
      annotations:
        # Covers only the settings that need a restart. The others are reloaded.
        checksum/config-of-start: f1916261bc67665236ccd848c455e3208696e3351a0907945354d1ebc4f310cb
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
          image: set-image-registry.invalid/holdfast:VERSION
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
            - name: HOLDFAST__CLUSTER__MAX_FEATURE_LEVEL
              value: '{file: /etc/holdfast/max-feature-level-HASH}'
            - name: HOLDFAST__STORAGE__ENGINE
              value: rocksdb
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
            - name: HOLDFAST_TOKEN_FILE
              value: /secrets/holdfast-token/token
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: admin, containerPort: 7402}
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
            initialDelaySeconds: 30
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
            - {name: secret-0, mountPath: /secrets/holdfast-token, readOnly: true}
      volumes:
        - name: config
          configMap: {name: holdfast}
        - name: secret-0
          secret: {secretName: holdfast-token, defaultMode: 0440}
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
# Source: holdfast/templates/token.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: holdfast-create-token-6bd799
  labels:
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
spec:
  template:
    metadata:
      labels:
        app.kubernetes.io/component: create-token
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
      serviceAccountName: holdfast-create-token
      containers:
        - name: holdfastd
          image: set-image-registry.invalid/holdfast:VERSION
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          command: [holdfastd]
          args: [create-token, holdfast-token, --namespace=cache]
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts:
            - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
      volumes:
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 600}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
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
        release_token:
          admin: true
          read:
          - '*'
          tokens:
          - release_token
          write:
          - '*'
    cluster:
      discover:
      - holdfast-headless.cache.svc:7401
      expect: 3
    drain:
      endpoints_lag: 5s
    secrets:
      release_token:
        file: /secrets/holdfast-token/token
    security:
      insecure: true
    version: 2
  max-feature-level-HASH: "none"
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
      image: set-image-registry.invalid/holdfast:VERSION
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
        - {name: HOLDFAST_AWAIT_VOTERS, value: "3min"}
        - {name: HOLDFAST_ENDPOINTS, value: "holdfast.cache.svc:7400"}
        - name: HOLDFAST_TOKEN
          valueFrom:
            secretKeyRef:
              key: token
              name: holdfast-token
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
          image: set-image-registry.invalid/holdfast:VERSION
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
            value: /secrets/holdfast-token,/var/lib/holdfast
          - name: PLACEHOLDER_TOKEN
            value: placeholder-for-the-release-token
          - name: HOLDFAST__SECRETS__RELEASE_TOKEN
            value: '{env: PLACEHOLDER_TOKEN}'
          - name: HOLDFAST__NODE__NAME
            valueFrom:
              fieldRef:
                fieldPath: metadata.name
          - name: HOLDFAST__NODE__ROLE
            value: voter
          - name: HOLDFAST__NODE__DATA_DIR
            value: /var/lib/holdfast/data
          - name: HOLDFAST__CLUSTER__MAX_FEATURE_LEVEL
            value: '{file: /etc/holdfast/max-feature-level-HASH}'
          - name: HOLDFAST__STORAGE__ENGINE
            value: rocksdb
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
          - name: HOLDFAST_TOKEN_FILE
            value: /secrets/holdfast-token/token
          volumeMounts:
          - mountPath: /etc/holdfast
            name: config
            readOnly: true
          - mountPath: /secrets/holdfast-token
            name: secret-0
            readOnly: true
          - mountPath: /var/lib/holdfast
            name: data
      volumes:
        - emptyDir: {}
          name: data
        - configMap:
            name: holdfast-check-config
          name: config
        - name: secret-0
          secret:
            defaultMode: 288
            optional: true
            secretName: holdfast-token
---
# Source: holdfast/templates/checks/scale-down.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: holdfast-check-rollback
  labels:
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
  annotations:
    helm.sh/hook: pre-rollback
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
        sidecar.istio.io/nativeSidecar: "true"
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
          image: set-image-registry.invalid/holdfast:VERSION
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          command: [holdfast]
          args: ["check-scale-down","--best-effort","holdfast-3","holdfast-4","holdfast-5","holdfast-6","holdfast-7","holdfast-8","holdfast-9","holdfast-10","holdfast-11","holdfast-12","holdfast-13","holdfast-14","holdfast-15","holdfast-16","holdfast-17","holdfast-18","holdfast-19","holdfast-20","holdfast-21","holdfast-22","holdfast-23","holdfast-24","holdfast-25","holdfast-26","holdfast-27","holdfast-28","holdfast-29","holdfast-30","holdfast-31","holdfast-32","holdfast-33","holdfast-34","holdfast-35","holdfast-36","holdfast-37","holdfast-38","holdfast-39","holdfast-40","holdfast-41","holdfast-42","holdfast-43","holdfast-44","holdfast-45","holdfast-46","holdfast-47","holdfast-48","holdfast-49","holdfast-50","holdfast-51","holdfast-52","holdfast-53","holdfast-54","holdfast-55","holdfast-56","holdfast-57","holdfast-58","holdfast-59","holdfast-60","holdfast-61","holdfast-62","holdfast-63"]
          env:
            - {name: HOLDFAST_ENDPOINTS, value: "holdfast.cache.svc:7400,holdfast-0.holdfast-headless.cache.svc:7400,holdfast-1.holdfast-headless.cache.svc:7400,holdfast-2.holdfast-headless.cache.svc:7400"}
            - {name: HOLDFAST_KEPT_PODS, value: "holdfast-0,holdfast-1,holdfast-2"}
            - {name: HOLDFAST_POD_DOMAIN, value: "holdfast-headless.cache.svc"}
            - name: HOLDFAST_TOKEN
              valueFrom:
                secretKeyRef:
                  key: token
                  name: holdfast-token
                  optional: true
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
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
      annotations:
        config.alpha.linkerd.io/proxy-enable-native-sidecar: "true"
        sidecar.istio.io/nativeSidecar: "true"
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
          image: set-image-registry.invalid/holdfast:VERSION
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          command: [holdfast]
          args: ["check-scale-down","--best-effort","holdfast-3","holdfast-4","holdfast-5","holdfast-6","holdfast-7","holdfast-8","holdfast-9","holdfast-10","holdfast-11","holdfast-12","holdfast-13","holdfast-14","holdfast-15","holdfast-16","holdfast-17","holdfast-18","holdfast-19","holdfast-20","holdfast-21","holdfast-22","holdfast-23","holdfast-24","holdfast-25","holdfast-26","holdfast-27","holdfast-28","holdfast-29","holdfast-30","holdfast-31","holdfast-32","holdfast-33","holdfast-34","holdfast-35","holdfast-36","holdfast-37","holdfast-38","holdfast-39","holdfast-40","holdfast-41","holdfast-42","holdfast-43","holdfast-44","holdfast-45","holdfast-46","holdfast-47","holdfast-48","holdfast-49","holdfast-50","holdfast-51","holdfast-52","holdfast-53","holdfast-54","holdfast-55","holdfast-56","holdfast-57","holdfast-58","holdfast-59","holdfast-60","holdfast-61","holdfast-62","holdfast-63"]
          env:
            - {name: HOLDFAST_ENDPOINTS, value: "holdfast.cache.svc:7400,holdfast-0.holdfast-headless.cache.svc:7400,holdfast-1.holdfast-headless.cache.svc:7400,holdfast-2.holdfast-headless.cache.svc:7400"}
            - {name: HOLDFAST_KEPT_PODS, value: "holdfast-0,holdfast-1,holdfast-2"}
            - {name: HOLDFAST_POD_DOMAIN, value: "holdfast-headless.cache.svc"}
            - name: HOLDFAST_TOKEN
              valueFrom:
                secretKeyRef:
                  key: token
                  name: holdfast-token
                  optional: true
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
