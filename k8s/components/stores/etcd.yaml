# A single etcd member. While it is unavailable, services keep serving from their cached view of the cluster.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: segue-etcd
  labels:
    app.kubernetes.io/name: segue-etcd
spec:
  replicas: 1
  serviceName: segue-etcd
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-etcd
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-etcd
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9100"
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
        - name: etcd
          image: segue-etcd:3.4.23
          args:
            - --name=segue-etcd-0
            - --data-dir=/data/etcd
            - --listen-client-urls=https://0.0.0.0:2379
            - --advertise-client-urls=https://segue-etcd:2379
            - --cert-file=/etc/segue/tls/tls.crt
            - --key-file=/etc/segue/tls/tls.key
            # This CA has signed only etcd's own certificate and the catalog's.
            - --trusted-ca-file=/etc/segue/tls/ca.crt
            - --client-cert-auth
            - --enable-grpc-gateway=false
            # This port serves only /health and /metrics.
            - --listen-metrics-urls=http://0.0.0.0:9100
            # There are no peers, so the peer port stays on loopback.
            - --listen-peer-urls=http://127.0.0.1:2380
            - --initial-advertise-peer-urls=http://127.0.0.1:2380
            - --initial-cluster=segue-etcd-0=http://127.0.0.1:2380
            - --auto-compaction-mode=periodic
            - --auto-compaction-retention=1h
            - --quota-backend-bytes=4294967296
          ports:
            - name: client
              containerPort: 2379
            - name: metrics
              containerPort: 9100
          resources:
            requests:
              cpu: 250m
              memory: 1Gi
            limits:
              cpu: 1
              memory: 1Gi
          startupProbe:
            httpGet:
              path: /health
              port: metrics
            periodSeconds: 2
            failureThreshold: 60
          readinessProbe:
            httpGet:
              path: /health
              port: metrics
            periodSeconds: 5
            timeoutSeconds: 3
          livenessProbe:
            tcpSocket:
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
            - name: data
              mountPath: /data
            - name: tls
              mountPath: /etc/segue/tls
              readOnly: true
      volumes:
        - name: tls
          secret:
            secretName: segue-etcd-tls
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 8Gi
---
apiVersion: v1
kind: Service
metadata:
  name: segue-etcd
  labels:
    app.kubernetes.io/name: segue-etcd
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: segue-etcd
  ports:
    - name: client
      port: 2379
      targetPort: client
