# The ingress serves the OpenAI-compatible API over plain HTTP. Terminate TLS in front of its Service.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-ingress
  labels:
    app.kubernetes.io/name: segue-ingress
spec:
  replicas: 2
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
      initContainers:
        # Wait, instead of crash-looping, until a worker has downloaded the model to the shared volume.
        - name: await-tokenizer
          image: segue-ingress:0.0.1
          envFrom:
            - configMapRef:
                name: segue-settings
          command:
            - sh
            - -ec
            - |
              for pair in $(echo "$SEGUE_INGRESS_MODELS" | tr ',' ' '); do
                until [ -s "${pair#*=}/tokenizer.json" ]; do
                  echo "waiting for ${pair#*=}/tokenizer.json"
                  sleep 5
                done
              done
          resources:
            requests:
              cpu: 10m
              memory: 16Mi
            limits:
              cpu: 100m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: models
              mountPath: /models
              readOnly: true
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
              memory: 1Gi
            limits:
              cpu: 2
              memory: 1Gi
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
              port: http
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
            - name: tmp
              mountPath: /tmp
            - name: models
              mountPath: /models
              readOnly: true
            # A subPath mount would not receive updates of the Secret.
            - name: keys
              mountPath: /etc/segue/keys
              readOnly: true
      volumes:
        # Used if SEGUE_INGRESS_KEYS_FILE is set (docs/api/tenants.md).
        - name: keys
          secret:
            secretName: segue-keys
            optional: true
        - name: tmp
          emptyDir:
            sizeLimit: 64Mi
        - name: models
          persistentVolumeClaim:
            claimName: segue-models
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
  minAvailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-ingress
