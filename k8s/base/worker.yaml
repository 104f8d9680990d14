# Each worker serves one model on one device. As a StatefulSet pod, it keeps its id, model and SSD cache across restarts.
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
      # A node that shuts down may allow less, whatever this says (docs/deploy.md, "Spot nodes").
      terminationGracePeriodSeconds: 180
      serviceAccountName: segue-worker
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
            # A restarted worker finds the model on its volume, and needs no access to the hub.
            - name: HF_HOME
              value: /data/huggingface
            - name: HF_TOKEN
              valueFrom:
                secretKeyRef:
                  name: segue-hub
                  key: token
                  optional: true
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
            # Without this Secret, the AWS credential chain applies, including the ServiceAccount's web identity.
            - name: SEGUE_WORKER_S3_ACCESS_KEY
              valueFrom:
                secretKeyRef:
                  name: segue-worker-s3
                  key: access-key
                  optional: true
            - name: SEGUE_WORKER_S3_SECRET_KEY
              valueFrom:
                secretKeyRef:
                  name: segue-worker-s3
                  key: secret-key
                  optional: true
          # The RAM tier takes half of the memory that is free once the model has loaded.
          resources:
            requests:
              cpu: 4
              memory: 6Gi
            limits:
              cpu: 4
              memory: 6Gi
          # The startup probe allows half an hour to download, load and warm up the model.
          # gRPC probes cannot use TLS. Liveness checks only that the event loop responds, so that an unavailable
          # dependency does not get this pod restarted.
          startupProbe:
            httpGet:
              path: /readyz
              port: metrics
            periodSeconds: 2
            failureThreshold: 900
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
            failureThreshold: 12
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
            - name: data
              mountPath: /data
      volumes:
        - name: tls
          secret:
            secretName: segue-worker-tls
            defaultMode: 0440
        - name: tmp
          emptyDir:
            sizeLimit: 1Gi
  volumeClaimTemplates:
    - metadata:
        name: data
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
      appProtocol: tls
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
---
# Bind a cloud role for the bucket to this account. It has no permissions in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: segue-worker
