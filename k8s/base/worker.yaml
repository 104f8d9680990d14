# Each worker serves one model on one device. As a StatefulSet pod, it keeps its id and its SSD cache across restarts.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: segue-worker
  labels:
    app.kubernetes.io/name: segue-worker
spec:
  replicas: 2
  serviceName: segue-workers
  podManagementPolicy: Parallel
  # Keep the SSD caches after scaling down, so that they are warm after scaling up again.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-worker
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-worker
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9100"
    spec:
      # Must exceed shutdown_delay_s + shutdown_grace_s, or the pod is killed while it drains.
      terminationGracePeriodSeconds: 180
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
              app.kubernetes.io/name: segue-worker
      containers:
        - name: worker
          image: segue-worker:0.0.1
          ports:
            - name: grpc
              containerPort: 7000
            - name: metrics
              containerPort: 9100
          envFrom:
            - configMapRef:
                name: segue-settings
          env:
            # Downloads go to the shared volume, where ingresses read the tokenizer and restarted workers find them.
            - name: HF_HOME
              value: /models/huggingface
            # The pod name is stable across restarts, as a worker id must be.
            - name: SEGUE_WORKER_WORKER_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # Advertising the IP avoids waiting for DNS after a restart. With IPv6, use [$(POD_IP)]:7000.
            - name: SEGUE_WORKER_ADVERTISE
              value: $(POD_IP):7000
            # Kubernetes 1.35 and later copy this label from the node. On older versions the zone stays unset.
            - name: SEGUE_WORKER_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: SEGUE_WORKER_S3_ACCESS_KEY
              valueFrom:
                secretKeyRef:
                  name: segue-s3
                  key: access-key
            - name: SEGUE_WORKER_S3_SECRET_KEY
              valueFrom:
                secretKeyRef:
                  name: segue-s3
                  key: secret-key
          resources:
            requests:
              cpu: 4
              memory: 6Gi
            limits:
              cpu: 4
              memory: 6Gi
          # The startup probe allows half an hour to download, load and warm up the model.
          # Readiness is gRPC health. Liveness checks only that the event loop responds, so that an unavailable
          # dependency does not get this pod restarted.
          startupProbe:
            grpc:
              port: 7000
            periodSeconds: 2
            failureThreshold: 900
          readinessProbe:
            grpc:
              port: 7000
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          livenessProbe:
            httpGet:
              path: /healthz
              port: metrics
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 12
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
            - name: chunks
              mountPath: /chunks
      volumes:
        - name: tmp
          emptyDir:
            sizeLimit: 1Gi
        - name: models
          persistentVolumeClaim:
            claimName: segue-models
  volumeClaimTemplates:
    - metadata:
        name: chunks
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
---
# Gives each worker a DNS name, such as segue-worker-0.segue-workers, even while it drains.
apiVersion: v1
kind: Service
metadata:
  name: segue-workers
  labels:
    app.kubernetes.io/name: segue-worker
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: segue-worker
  ports:
    - name: grpc
      port: 7000
      targetPort: grpc
      appProtocol: kubernetes.io/h2c
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: segue-worker
  labels:
    app.kubernetes.io/name: segue-worker
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-worker
