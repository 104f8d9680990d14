# The ingress serves the OpenAI-compatible API over plain HTTP. Terminate TLS in front of its Service.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-ingress
  labels:
    app.kubernetes.io/name: segue-ingress
spec:
  replicas: 2
  # The first rollout waits for a worker to download and load its model.
  progressDeadlineSeconds: 2400
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-ingress
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-ingress
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9100"
    spec:
      # Must exceed shutdown_delay_s + shutdown_grace_s, or the pod is killed while it drains.
      terminationGracePeriodSeconds: 350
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
              app.kubernetes.io/name: segue-ingress
      containers:
        - name: ingress
          image: segue-ingress:0.0.1
          ports:
            - name: http
              containerPort: 8000
            - name: metrics
              containerPort: 9100
          envFrom:
            - configMapRef:
                name: segue-settings
          env:
            - name: SEGUE_TENANT_SECRET
              valueFrom:
                secretKeyRef:
                  name: segue-tenant
                  key: tenant-secret
          resources:
            requests:
              cpu: 500m
              memory: 1280Mi
            limits:
              cpu: 2
              # Loading a large tokenizer briefly takes several times the memory that it keeps.
              memory: 2304Mi
          # The ingress is ready once a router is connected and a model is served.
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
            - name: keys
              mountPath: /etc/segue/keys
              readOnly: true
      volumes:
        - name: tls
          secret:
            secretName: segue-ingress-tls
            defaultMode: 0440
        - name: keys
          secret:
            secretName: segue-keys
            defaultMode: 0440
        - name: tmp
          emptyDir:
            sizeLimit: 512Mi
---
apiVersion: v1
kind: Service
metadata:
  name: segue-ingress
  labels:
    app.kubernetes.io/name: segue-ingress
spec:
  selector:
    app.kubernetes.io/name: segue-ingress
  ports:
    - name: http
      port: 8000
      targetPort: http
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: segue-ingress
  labels:
    app.kubernetes.io/name: segue-ingress
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-ingress
