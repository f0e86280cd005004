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
# Source: holdfast/templates/poddisruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast-us-east
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    app.kubernetes.io/component: learners-us-east
spec:
  maxUnavailable: 1
  # A pod that is not ready must not block draining its machine.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: learners-us-east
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
        operator:
          admin: true
          certificates:
          - operator.holdfast.cache.svc
          read:
          - '*'
          write:
          - '*'
        web:
          read:
          - user/*
          tokens:
          - web_token
    cluster:
      discover:
      - holdfast-headless.cache.svc:7401
      expect: 3
    drain:
      endpoints_lag: 5s
    failover:
      after: 10s
    policies:
    - match: user/*/profile
      stale_if_error: forever
      ttl: 60s
      upstream: profiles
    secrets:
      profiles_token:
        file: /secrets/cache-credentials/profiles
      web_token:
        file: /secrets/cache-credentials/web
    tls:
      admin:
        cert: /tls/client/tls.crt
        key: /tls/client/tls.key
      client:
        ca: /tls/client/ca.crt
        cert: /tls/client/tls.crt
        client_certificates: optional
        key: /tls/client/tls.key
      peer:
        allowed_names:
        - '*.holdfast-headless.cache.svc'
        ca: /tls/peer/ca.crt
        cert: /tls/peer/tls.crt
        key: /tls/peer/tls.key
    upstreams:
      profiles:
        http:
          headers:
            authorization: Bearer ${secret:profiles_token}
          url: https://api.example.com/users/{1}
---
# Source: holdfast/templates/monitoring.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: holdfast-dashboard-node
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    grafana_dashboard: "1"
data:
  holdfast-node.json: |
    # deploy/monitoring/dashboards/node.json
---
# Source: holdfast/templates/monitoring.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: holdfast-dashboard-overview
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    grafana_dashboard: "1"
data:
  holdfast-overview.json: |
    # deploy/monitoring/dashboards/overview.json
---
# Source: holdfast/templates/backup.yaml
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: holdfast-backup
  labels:
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: backup
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 200Gi}}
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
# Source: holdfast/templates/services.yaml
# For applications: the ready nodes of one region.
apiVersion: v1
kind: Service
metadata:
  name: holdfast-us-east
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    app.kubernetes.io/component: learners-us-east
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/component: learners-us-east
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
        checksum/config-of-start: 1e98798ee2640991eeb12eb5752d71a4a273731295afb523f94befa0e57b7090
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
      nodeSelector:
        topology.kubernetes.io/region: eu-west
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
            - name: HOLDFAST__NODE__REGION
              value: eu-west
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
              memory: 8Gi
            requests:
              cpu: "1"
              memory: 8Gi
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
            # Only directory mounts follow changes to a ConfigMap or Secret.
            - {name: config, mountPath: /etc/holdfast, readOnly: true}
            - {name: tls-client, mountPath: /tls/client, readOnly: true}
            - {name: tls-peer, mountPath: /tls/peer, readOnly: true}
            - {name: secret-0, mountPath: /secrets/cache-credentials, readOnly: true}
      volumes:
        - name: config
          configMap: {name: holdfast}
        - name: tls-client
          secret: {secretName: holdfast-client-tls, defaultMode: 0440}
        - name: tls-peer
          secret: {secretName: holdfast-peer-tls, defaultMode: 0440}
        - name: secret-0
          secret: {secretName: cache-credentials, defaultMode: 0440}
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
        resources: {requests: {storage: 50Gi}}
---
# Source: holdfast/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast-us-east
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
    app.kubernetes.io/component: learners-us-east
spec:
  replicas: 2
  serviceName: holdfast-headless
  # A node becomes ready only together with its peers, both at bootstrap and after a full outage.
  podManagementPolicy: Parallel
  # Cluster DNS can return a pod's old address for 30 s. Wait until peers can reach it before restarting the next.
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: holdfast
      app.kubernetes.io/component: learners-us-east
  template:
    metadata:
      labels:
        # No chart version here, so a new chart restarts nodes only if the pod changes.
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/instance: holdfast
        app.kubernetes.io/component: learners-us-east
      annotations:
        # Covers only the settings that need a restart. The others are reloaded.
        checksum/config-of-start: 1e98798ee2640991eeb12eb5752d71a4a273731295afb523f94befa0e57b7090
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
      nodeSelector:
        topology.kubernetes.io/region: us-east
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
                    app.kubernetes.io/component: learners-us-east
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: learners-us-east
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
              value: learner
            - name: HOLDFAST__NODE__REGION
              value: us-east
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
              memory: 8Gi
            requests:
              cpu: "1"
              memory: 8Gi
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
            # Only directory mounts follow changes to a ConfigMap or Secret.
            - {name: config, mountPath: /etc/holdfast, readOnly: true}
            - {name: tls-client, mountPath: /tls/client, readOnly: true}
            - {name: tls-peer, mountPath: /tls/peer, readOnly: true}
            - {name: secret-0, mountPath: /secrets/cache-credentials, readOnly: true}
      volumes:
        - name: config
          configMap: {name: holdfast}
        - name: tls-client
          secret: {secretName: holdfast-client-tls, defaultMode: 0440}
        - name: tls-peer
          secret: {secretName: holdfast-peer-tls, defaultMode: 0440}
        - name: secret-0
          secret: {secretName: cache-credentials, defaultMode: 0440}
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
        resources: {requests: {storage: 50Gi}}
---
# Source: holdfast/templates/backup.yaml
# Most storage classes bind a claim only when a pod uses it, and `helm --wait` would wait for the first backup.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's pod is immutable, so the name changes with it.
  name: holdfast-backup-bind-5abfa9
  labels:
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
spec:
  template:
    metadata:
      labels:
        app.kubernetes.io/component: backup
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
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchExpressions:
                  - {key: "topology.kubernetes.io/region", operator: In, values: ["eu-west"]}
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
          args: ["--version"]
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
          - mountPath: /backups
            name: backups
      volumes:
      - name: tls
        secret:
          defaultMode: 288
          secretName: holdfast-operator-tls
      - name: backups
        persistentVolumeClaim:
          claimName: holdfast-backup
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
spec:
  schedule: "0 3 * * *"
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
          affinity:
            nodeAffinity:
              preferredDuringSchedulingIgnoredDuringExecution:
                - weight: 100
                  preference:
                    matchExpressions:
                      - {key: "topology.kubernetes.io/region", operator: In, values: ["eu-west"]}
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
              args: ["snapshot","save","/backups","--keep=3","--timeout=1min"]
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
              - mountPath: /backups
                name: backups
          volumes:
          - name: tls
            secret:
              defaultMode: 288
              secretName: holdfast-operator-tls
          - name: backups
            persistentVolumeClaim:
              claimName: holdfast-backup
---
# Source: holdfast/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: holdfast-ca
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
spec:
  isCA: true
  commonName: holdfast
  secretName: holdfast-ca
  # Ten years, because replacing a CA requires all nodes to trust both the old and the new one for a while.
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: holdfast-self-signed, kind: Issuer, group: cert-manager.io}
---
# Source: holdfast/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: holdfast-client
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
spec:
  secretName: holdfast-client-tls
  dnsNames:
  - localhost
  - '*.holdfast-headless.cache.svc'
  - '*.holdfast-headless.cache.svc.cluster.local'
  - holdfast
  - holdfast.cache
  - holdfast.cache.svc
  - holdfast.cache.svc.cluster.local
  - holdfast-us-east
  - holdfast-us-east.cache
  - holdfast-us-east.cache.svc
  - holdfast-us-east.cache.svc.cluster.local
  ipAddresses:
  - 127.0.0.1
  - ::1
  usages:
  - server auth
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef:
    group: cert-manager.io
    kind: Issuer
    name: holdfast-ca
---
# Source: holdfast/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: holdfast-operator
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
spec:
  secretName: holdfast-operator-tls
  dnsNames:
  - operator.holdfast.cache.svc
  usages:
  - client auth
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef:
    group: cert-manager.io
    kind: Issuer
    name: holdfast-ca
---
# Source: holdfast/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: holdfast-peer
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
spec:
  secretName: holdfast-peer-tls
  dnsNames:
  - '*.holdfast-headless.cache.svc'
  - holdfast-headless.cache.svc
  usages:
  - server auth
  - client auth
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef:
    group: cert-manager.io
    kind: Issuer
    name: holdfast-ca
---
# Source: holdfast/templates/certificates.yaml
# A self-signed CA for this release.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: holdfast-self-signed
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
spec:
  selfSigned: {}
---
# Source: holdfast/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: holdfast-ca
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
spec:
  ca: {secretName: holdfast-ca}
---
# Source: holdfast/templates/monitoring.yaml
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
spec:
  # deploy/monitoring/rules.yaml
---
# Source: holdfast/templates/monitoring.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: holdfast
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: holdfast
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: holdfast-VERSION
spec:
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
      scheme: https
      tlsConfig:
        ca:
          secret:
            key: ca.crt
            name: holdfast-client-tls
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
        operator:
          admin: true
          certificates:
          - operator.holdfast.cache.svc
          read:
          - '*'
          write:
          - '*'
        web:
          read:
          - user/*
          tokens:
          - web_token
    cluster:
      discover:
      - holdfast-headless.cache.svc:7401
      expect: 3
    drain:
      endpoints_lag: 5s
    failover:
      after: 10s
    policies:
    - match: user/*/profile
      stale_if_error: forever
      ttl: 60s
      upstream: profiles
    secrets:
      profiles_token:
        file: /secrets/cache-credentials/profiles
      web_token:
        file: /secrets/cache-credentials/web
    tls:
      admin:
        cert: /tls/client/tls.crt
        key: /tls/client/tls.key
      client:
        ca: /tls/client/ca.crt
        cert: /tls/client/tls.crt
        client_certificates: optional
        key: /tls/client/tls.key
      peer:
        allowed_names:
        - '*.holdfast-headless.cache.svc'
        ca: /tls/peer/ca.crt
        cert: /tls/peer/tls.crt
        key: /tls/peer/tls.key
    upstreams:
      profiles:
        http:
          headers:
            authorization: Bearer ${secret:profiles_token}
          url: https://api.example.com/users/{1}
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
  affinity:
    nodeAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          preference:
            matchExpressions:
              - {key: "topology.kubernetes.io/region", operator: In, values: ["eu-west"]}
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
      secretName: holdfast-operator-tls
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
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchExpressions:
                  - {key: "topology.kubernetes.io/region", operator: In, values: ["eu-west"]}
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
            value: /tls/client,/tls/peer,/secrets/cache-credentials,/var/lib/holdfast
          - name: HOLDFAST__NODE__NAME
            valueFrom:
              fieldRef:
                fieldPath: metadata.name
          - name: HOLDFAST__NODE__ROLE
            value: voter
          - name: HOLDFAST__NODE__REGION
            value: eu-west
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
          - mountPath: /secrets/cache-credentials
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
        - name: tls-client
          secret:
            defaultMode: 288
            optional: true
            secretName: holdfast-client-tls
        - name: tls-peer
          secret:
            defaultMode: 288
            optional: true
            secretName: holdfast-peer-tls
        - name: secret-0
          secret:
            defaultMode: 288
            optional: true
            secretName: cache-credentials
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
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchExpressions:
                  - {key: "topology.kubernetes.io/region", operator: In, values: ["eu-west"]}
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
          args: ["check-scale-down","--best-effort","holdfast-3","holdfast-4","holdfast-5","holdfast-6"]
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
          secretName: holdfast-operator-tls
