# Workers: one device each. A StatefulSet, so that a worker comes back with its name and its chunk directory.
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
  # Chunks of a worker that was scaled away stay usable when it returns.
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
      # Longer than the delay and the grace of the ordered end: the process is never killed in the middle of it.
      terminationGracePeriodSeconds: 180
      automountServiceAccountToken: false
      # Service links would put SEGUE_… variables of Kubernetes' own into every pod.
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
            # The pod's name outlives the pod; its chunk directory is known by a UUID stored inside it.
            - name: SEGUE_WORKER_WORKER_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # The address and not a name: a restarted pod is reached without waiting for DNS. On IPv6: [$(POD_IP)]:7000.
            - name: SEGUE_WORKER_ADVERTISE
              value: $(POD_IP):7000
            # Kubernetes 1.35 copies it from the node; empty, and so unset, before.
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
          # Half an hour for fetching or converting, loading and warming up a model.
          # Ready or not is gRPC health; alive or not is whether the event loop answers: a pod that is not ready, because
          # something it needs is away, must not be restarted for it.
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
# Headless: gives each worker a name, such as segue-worker-0.segue-workers, draining or not.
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
