# The catalog indexes stored KV cache and registers workers. Its state is in etcd, so any replica can serve any call.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-catalog
  labels:
    app.kubernetes.io/name: segue-catalog
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-catalog
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-catalog
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9100"
    spec:
      # Must exceed shutdown_delay_s + shutdown_grace_s, or the pod is killed while it drains.
      terminationGracePeriodSeconds: 75
      serviceAccountName: segue-catalog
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
              app.kubernetes.io/name: segue-catalog
      containers:
        - name: catalog
          image: segue-catalog:0.0.1
          ports:
            - name: grpc
              containerPort: 7000
            - name: metrics
              containerPort: 9100
          envFrom:
            - configMapRef:
                name: segue-settings
          env:
            # Without this Secret, the AWS credential chain applies, including the ServiceAccount's web identity.
            - name: SEGUE_CATALOG_S3_ACCESS_KEY
              valueFrom:
                secretKeyRef:
                  name: segue-catalog-s3
                  key: access-key
                  optional: true
            - name: SEGUE_CATALOG_S3_SECRET_KEY
              valueFrom:
                secretKeyRef:
                  name: segue-catalog-s3
                  key: secret-key
                  optional: true
          resources:
            requests:
              cpu: 250m
              memory: 512Mi
            limits:
              cpu: 1
              memory: 512Mi
          # gRPC probes cannot use TLS. Liveness checks only that the event loop responds, so that an unavailable
          # dependency does not get this pod restarted.
          startupProbe:
            httpGet:
              path: /readyz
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
            - name: etcd-tls
              mountPath: /etc/segue/etcd
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tls
          secret:
            secretName: segue-catalog-tls
            defaultMode: 0440
        - name: etcd-tls
          secret:
            secretName: segue-etcd-client-tls
            defaultMode: 0440
        - name: tmp
          emptyDir:
            sizeLimit: 64Mi
---
apiVersion: v1
kind: Service
metadata:
  name: segue-catalog
  labels:
    app.kubernetes.io/name: segue-catalog
spec:
  selector:
    app.kubernetes.io/name: segue-catalog
  ports:
    - name: grpc
      port: 7000
      targetPort: grpc
      appProtocol: tls
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: segue-catalog
  labels:
    app.kubernetes.io/name: segue-catalog
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-catalog
---
# Bind a cloud role for the bucket to this account. It has no permissions in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: segue-catalog
