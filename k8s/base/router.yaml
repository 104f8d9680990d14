# Routers choose a worker for each request. They keep no durable state.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-router
  labels:
    app.kubernetes.io/name: segue-router
spec:
  replicas: 2
  # The first rollout waits for a worker to download and load its model.
  progressDeadlineSeconds: 2400
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-router
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-router
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9100"
    spec:
      # Must exceed shutdown_delay_s + shutdown_grace_s, or the pod is killed while it drains.
      terminationGracePeriodSeconds: 105
      automountServiceAccountToken: false
      # Service links would inject SEGUE_* variables that look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: segue-router
      containers:
        - name: router
          image: segue-router:0.0.1
          ports:
            - name: grpc
              containerPort: 7000
            - name: metrics
              containerPort: 9100
          envFrom:
            - configMapRef:
                name: segue-settings
          resources:
            requests:
              cpu: 500m
              memory: 1Gi
            limits:
              cpu: 2
              memory: 1Gi
          # gRPC probes cannot use TLS. Liveness checks only that the event loop responds, so that an unavailable
          # dependency does not get this pod restarted.
          # The startup probe also uses /healthz, because a router is not ready until a worker has loaded its model.
          startupProbe:
            httpGet:
              path: /healthz
              port: metrics
            periodSeconds: 2
            failureThreshold: 90
          readinessProbe:
            httpGet:
              path: /readyz
              port: metrics
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          livenessProbe:
            httpGet:
              path: /healthz
              port: metrics
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            # A subPath mount would not receive updates of a Secret.
            - name: tls
              mountPath: /etc/segue/tls
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tls
          secret:
            secretName: segue-router-tls
            defaultMode: 0440
        - name: tmp
          emptyDir:
            sizeLimit: 64Mi
---
# Ingresses connect to every router through this headless Service; a virtual IP would pin HTTP/2 to one of them.
# Unready routers are published too, because a router without workers holds requests until the workers return.
apiVersion: v1
kind: Service
metadata:
  name: segue-routers
  labels:
    app.kubernetes.io/name: segue-router
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: segue-router
  ports:
    - name: grpc
      port: 7000
      targetPort: grpc
      appProtocol: tls
---
# A single address for debugging with grpcurl or `segue top`.
apiVersion: v1
kind: Service
metadata:
  name: segue-router
  labels:
    app.kubernetes.io/name: segue-router
spec:
  selector:
    app.kubernetes.io/name: segue-router
  ports:
    - name: grpc
      port: 7000
      targetPort: grpc
      appProtocol: tls
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: segue-router
  labels:
    app.kubernetes.io/name: segue-router
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-router
