# One MinIO server, for evaluation only. Only this pod has the root key.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: segue-minio
  labels:
    app.kubernetes.io/name: segue-minio
spec:
  replicas: 1
  serviceName: segue-minio
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-minio
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-minio
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: minio
          image: segue-minio:2025.01.20
          args: [server, /data, "--address=0.0.0.0:9000", --certs-dir=/etc/segue/tls]
          env:
            - name: HOME
              value: /tmp
            - name: MINIO_BROWSER
              value: "off"
            - name: MINIO_UPDATE
              value: "off"
            - name: MINIO_ROOT_USER
              valueFrom:
                secretKeyRef:
                  name: segue-root-s3
                  key: access-key
            - name: MINIO_ROOT_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: segue-root-s3
                  key: secret-key
          ports:
            - name: s3
              containerPort: 9000
          resources:
            requests:
              cpu: 250m
              memory: 1Gi
            limits:
              cpu: 2
              memory: 1Gi
          startupProbe:
            httpGet:
              path: /minio/health/live
              port: s3
              scheme: HTTPS
            periodSeconds: 2
            failureThreshold: 60
          readinessProbe:
            httpGet:
              path: /minio/health/ready
              port: s3
              scheme: HTTPS
            periodSeconds: 5
            timeoutSeconds: 3
          livenessProbe:
            httpGet:
              path: /minio/health/live
              port: s3
              scheme: HTTPS
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /data
            - name: tmp
              mountPath: /tmp
            - name: tls
              mountPath: /etc/segue/tls
              readOnly: true
        - name: setup
          # This image has Python and MinIO's client library.
          image: segue-catalog:0.0.1
          command: [python, /etc/segue/setup/minio_setup.py]
          env:
            - name: ENDPOINT
              value: 127.0.0.1:9000
            - name: CA_FILE
              value: /etc/segue/tls/CAs/ca.crt
            - name: READY_FILE
              value: /tmp/ready
            - name: BUCKET
              valueFrom:
                configMapKeyRef:
                  name: segue-settings
                  key: SEGUE_CATALOG_S3_BUCKET
            - name: ROOT_ACCESS_KEY
              valueFrom:
                secretKeyRef: {name: segue-root-s3, key: access-key}
            - name: ROOT_SECRET_KEY
              valueFrom:
                secretKeyRef: {name: segue-root-s3, key: secret-key}
            - name: CATALOG_ACCESS_KEY
              valueFrom:
                secretKeyRef: {name: segue-catalog-s3, key: access-key}
            - name: CATALOG_SECRET_KEY
              valueFrom:
                secretKeyRef: {name: segue-catalog-s3, key: secret-key}
            - name: WORKER_ACCESS_KEY
              valueFrom:
                secretKeyRef: {name: segue-worker-s3, key: access-key}
            - name: WORKER_SECRET_KEY
              valueFrom:
                secretKeyRef: {name: segue-worker-s3, key: secret-key}
          resources:
            requests:
              cpu: 10m
              memory: 192Mi
            limits:
              cpu: 1
              memory: 192Mi
          readinessProbe:
            exec:
              command: [test, -e, /tmp/ready]
            periodSeconds: 5
            timeoutSeconds: 3
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            - name: tls
              mountPath: /etc/segue/tls
              readOnly: true
            - name: setup
              mountPath: /etc/segue/setup
              readOnly: true
      volumes:
        - name: tls
          secret:
            secretName: segue-minio-tls
            defaultMode: 0440
            items:
              - {key: tls.crt, path: public.crt}
              - {key: tls.key, path: private.key}
              - {key: ca.crt, path: CAs/ca.crt}
        - name: setup
          configMap:
            name: segue-minio-setup
        - name: tmp
          emptyDir:
            sizeLimit: 64Mi
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 50Gi
---
apiVersion: v1
kind: Service
metadata:
  name: segue-minio
  labels:
    app.kubernetes.io/name: segue-minio
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: segue-minio
  ports:
    - name: s3
      port: 9000
      targetPort: s3
