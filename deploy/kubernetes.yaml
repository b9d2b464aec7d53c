# Two relays, a consumer and the metrics process. See docs/operations/deployment.md.
# Before you apply this file:
# - Replace the image with one that has your application, Pillarbox, its `metrics` extra, and the extras for your
#   database and broker. Give each release its own tag.
# - Replace `shop:consumer` with your consumer, and copy its Deployment for each further consumer.
# - On RabbitMQ, first run `pillarbox --app shop:box init`. A consumer's queue gets no earlier events.
# - Create a Secret named `pillarbox` with the keys PILLARBOX_DATABASE and PILLARBOX_BROKER.
#   To give each workload its own database user, use one Secret for each. See the roles in the security guide.
# - If that database user cannot create tables, put the owner's PILLARBOX_DATABASE in a Secret named `pillarbox-init`.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: pillarbox-relay
  labels: {app: pillarbox-relay}
spec:
  # The relays share the work. If a node fails, the other relay takes over when the lease expires (15 s by default).
  replicas: 2
  selector:
    matchLabels: {app: pillarbox-relay}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app: pillarbox-relay}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9464"
        prometheus.io/path: /metrics
    spec:
      # Must be longer than relay.shutdown_timeout (25 s), so that the relay can finish its batch and release its partitions.
      terminationGracePeriodSeconds: 40
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: pillarbox-relay}
      # Without this, the command is PID 1, which ignores a SIGTERM that arrives while it is still importing.
      shareProcessNamespace: true
      # The only writable folder. `pillarbox reconcile` needs it for temporary files and for `--out /tmp/FILE`.
      volumes:
        - {name: tmp, emptyDir: {}}
      # Pillarbox does not use the Kubernetes API. Turn this on if your application does.
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      # No process of a new release starts before the tables are migrated. Several pods can run `init` at the same time.
      initContainers:
        - name: init
          image: registry.example.com/shop:1.0
          command: [pillarbox, init]
          envFrom:
            - secretRef: {name: pillarbox}
            - secretRef: {name: pillarbox-init, optional: true}
          resources:
            requests: {cpu: 250m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      containers:
        - name: relay
          image: registry.example.com/shop:1.0
          command: [pillarbox, relay, --http, "0.0.0.0:9464", --log-json]
          envFrom:
            - secretRef: {name: pillarbox}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
          ports:
            - {name: http, containerPort: 9464}
          # An outage of the broker or the database fails only /ready, because restarting the relay would not help.
          livenessProbe:
            httpGet: {path: /health, port: http}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          startupProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          resources:
            requests: {cpu: 250m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pillarbox-relay
spec:
  minAvailable: 1
  # During a broker outage, no relay is ready. The default policy would then block every node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: pillarbox-relay}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: pillarbox-consumer
  labels: {app: pillarbox-consumer}
spec:
  # There is no `replicas` (the default is 1), so that `kubectl apply` keeps the number that an autoscaler has set.
  selector:
    matchLabels: {app: pillarbox-consumer}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app: pillarbox-consumer}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9464"
        prometheus.io/path: /metrics
    spec:
      # Must be longer than consumer.shutdown_timeout (10 s) plus 5 s, so that running handlers can finish.
      terminationGracePeriodSeconds: 40
      shareProcessNamespace: true
      volumes:
        - {name: tmp, emptyDir: {}}
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: init
          image: registry.example.com/shop:1.0
          command: [pillarbox, init]
          envFrom:
            - secretRef: {name: pillarbox}
            - secretRef: {name: pillarbox-init, optional: true}
          resources:
            requests: {cpu: 250m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      containers:
        - name: consumer
          image: registry.example.com/shop:1.0
          command: [pillarbox, consume, "shop:consumer", --http, "0.0.0.0:9464", --log-json]
          envFrom:
            - secretRef: {name: pillarbox}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
          ports:
            - {name: http, containerPort: 9464}
          livenessProbe:
            httpGet: {path: /health, port: http}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          startupProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          resources:
            requests: {cpu: 250m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: pillarbox-metrics
  labels: {app: pillarbox-metrics}
spec:
  # Reports the backlog and the consumers' lag, even if no relay is running.
  replicas: 1
  selector:
    matchLabels: {app: pillarbox-metrics}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app: pillarbox-metrics}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9464"
        prometheus.io/path: /metrics
    spec:
      shareProcessNamespace: true
      volumes:
        - {name: tmp, emptyDir: {}}
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: init
          image: registry.example.com/shop:1.0
          command: [pillarbox, init]
          envFrom:
            - secretRef: {name: pillarbox}
            - secretRef: {name: pillarbox-init, optional: true}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      containers:
        - name: metrics
          image: registry.example.com/shop:1.0
          command: [pillarbox, metrics, --http, "0.0.0.0:9464", --log-json]
          envFrom:
            - secretRef: {name: pillarbox}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
          ports:
            - {name: http, containerPort: 9464}
          livenessProbe:
            httpGet: {path: /health, port: http}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          startupProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
