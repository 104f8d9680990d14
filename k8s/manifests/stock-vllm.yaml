# Generated from the Helm chart's stock-vllm preset. To change it, render the chart with your values.
---
# Source: segue/templates/namespace.yaml
apiVersion: v1
kind: Namespace
metadata:
  name: "segue"
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
# Source: segue/templates/etcd.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-etcd
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-etcd}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-catalog}
---
# Source: segue/templates/minio.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-minio
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-minio}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9000}]
      from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [segue-catalog, segue-worker]}
---
# Source: segue/templates/network-policies.yaml
# Pods in this namespace have only the connections that another policy allows. A connection between two of them needs
# a rule at each end. The kubelet's probes and `kubectl port-forward` are not affected.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-default-deny
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
---
# Source: segue/templates/network-policies.yaml
# Any destination is allowed, because a node-local DNS cache is not a pod that a selector could match.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-dns
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    # Policies see the port behind the DNS Service, and OpenShift's is another.
    - ports: [{port: 5353, protocol: UDP}, {port: 5353, protocol: TCP}]
      to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: openshift-dns}
---
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-telemetry
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [segue-ingress, segue-router, segue-worker, segue-catalog, segue-etcd]}
  policyTypes: [Ingress, Egress]
  ingress:
    # Prometheus.
    - ports: [{port: 9100}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: "monitoring"}
  egress:
    # An OTLP collector.
    - ports: [{port: 4317}]
---
# Source: segue/templates/network-policies.yaml
# The Hugging Face Hub has no fixed addresses, and a NetworkPolicy cannot name hosts.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-hub
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-worker}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 443}]
---
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-ingress
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-ingress}
  policyTypes: [Ingress, Egress]
  ingress:
    # Any client may connect, and needs an API key.
    - ports: [{port: 8000}]
  egress:
    - ports: [{port: 7000}]
      to:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [segue-router, segue-catalog]}
---
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-router
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-router}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 7000}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-ingress}
  egress:
    - ports: [{port: 7000}]
      to:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [segue-worker, segue-catalog]}
---
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-worker
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-worker}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 7000}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-router}
    # Workers read each other's KV cache.
    - ports: [{port: 7001}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-worker}
  egress:
    - ports: [{port: 7000}]
      to:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-catalog}
    - ports: [{port: 7001}]
      to:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-worker}
---
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-catalog
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-catalog}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7000}]
      from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [segue-ingress, segue-router, segue-worker]}
---
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-etcd-clients
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-catalog}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 2379}]
      to:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-etcd}
---
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-s3-clients
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [segue-catalog, segue-worker]}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 9000}]
      to:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-minio}
---
# Source: segue/templates/secrets-job.yaml
# Policies see the port behind the API server's Service, which depends on the distribution.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-secrets
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-secrets}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 443}, {port: 6443}, {port: 8443}, {port: 16443}]
---
# Source: segue/templates/catalog.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: segue-catalog
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-catalog
---
# Source: segue/templates/ingress.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: segue-ingress
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-ingress
---
# Source: segue/templates/router.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: segue-router
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-router
---
# Source: segue/templates/workers.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: segue-worker-qwen
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
    app.kubernetes.io/name: segue-worker
    segue/model: "qwen"
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-worker
      segue/model: qwen
---
# Source: segue/templates/secrets-job.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: segue-secrets
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
---
# Source: segue/templates/service-accounts.yaml
# Bind a cloud role for the bucket to this account. It has no permissions in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: segue-catalog
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
---
# Source: segue/templates/service-accounts.yaml
# Bind a cloud role for the bucket to this account. It has no permissions in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: segue-worker
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
---
# Source: segue/templates/minio.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: segue-minio-setup
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
data:
  catalog-policy.json: |
    {
      "Version": "2012-10-17",
      "Statement": [
        {
          "Sid": "FindGarbage",
          "Effect": "Allow",
          "Action": ["s3:ListBucket", "s3:ListBucketMultipartUploads"],
          "Resource": ["arn:aws:s3:::BUCKET"]
        },
        {
          "Sid": "VerifyAndCollect",
          "Effect": "Allow",
          "Action": ["s3:GetObject", "s3:DeleteObject", "s3:AbortMultipartUpload"],
          "Resource": ["arn:aws:s3:::BUCKET/*"]
        },
        {
          "Sid": "WriteRecords",
          "Effect": "Allow",
          "Action": ["s3:PutObject"],
          "Resource": [
            "arn:aws:s3:::BUCKET/responses/*",
            "arn:aws:s3:::BUCKET/images/*",
            "arn:aws:s3:::BUCKET/journals/*",
            "arn:aws:s3:::BUCKET/decisions/*",
            "arn:aws:s3:::BUCKET/models/*",
            "arn:aws:s3:::BUCKET/segue-owner",
            "arn:aws:s3:::BUCKET/segue-registry"
          ]
        }
      ]
    }
  minio_setup.py: |
    """Create MinIO's buckets, and its only two users: one for the catalog and one for the workers.
  
    This runs beside MinIO at every start, so the root key never leaves that pod. The pod turns ready when it is done.
    """
  
    import json
    import os
    import re
    import signal
    import sys
    import traceback
    from pathlib import Path
  
    import urllib3
    from minio import Minio, MinioAdmin
    from minio.credentials import StaticProvider
  
  
    def set_up(endpoint: str, bucket: str) -> None:
        """Wait for MinIO to start, and configure it. Every step can be repeated."""
        root = StaticProvider(os.environ["ROOT_ACCESS_KEY"], os.environ["ROOT_SECRET_KEY"])
        retries = urllib3.Retry(total=120, backoff_factor=0.1, backoff_max=1, status_forcelist=[503])
        http = urllib3.PoolManager(ca_certs=os.environ["CA_FILE"], timeout=30, retries=retries)
        client = Minio(endpoint, credentials=root, http_client=http)
        for name in (bucket, f"{bucket}-models"):
            if not client.bucket_exists(name):
                client.make_bucket(name)
        admin = MinioAdmin(endpoint=endpoint, credentials=root, http_client=http)
        users = {service: os.environ[f"{service.upper()}_ACCESS_KEY"] for service in ("catalog", "worker")}
        # A replaced Secret has a new access key, and the old one must stop working.
        for user in json.loads(admin.user_list()).keys() - users.values():
            admin.user_remove(user)
        for service, user in users.items():
            policy = Path(__file__).with_name(f"{service}-policy.json").read_text().replace("BUCKET", bucket)
            admin.policy_add(service, policy=json.loads(policy))
            admin.user_add(user, os.environ[f"{service.upper()}_SECRET_KEY"])
            admin.policy_set(service, user=user)
  
  
    if __name__ == "__main__":
        # Process 1 of a container ignores signals for which it has no handler.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        try:
            set_up(os.environ["ENDPOINT"], os.environ["BUCKET"])
        except Exception:
            # Errors quote URLs that contain access keys, which are as secret as passwords here (SECURITY.md).
            keys = (re.escape(value) for name, value in os.environ.items() if name.endswith("_ACCESS_KEY"))
            sys.exit(re.sub("|".join(keys), "[withheld]", traceback.format_exc()))
        Path(os.environ["READY_FILE"]).touch()
        print("the bucket and its users are ready")
        signal.pause()  # Kubernetes would restart a container that exits.
  worker-policy.json: |
    {
      "Version": "2012-10-17",
      "Statement": [
        {
          "Sid": "CheckThatTheBucketAndChunksExist",
          "Effect": "Allow",
          "Action": ["s3:ListBucket"],
          "Resource": ["arn:aws:s3:::BUCKET"]
        },
        {
          "Sid": "ReadAndWriteChunks",
          "Effect": "Allow",
          "Action": ["s3:GetObject", "s3:PutObject", "s3:AbortMultipartUpload"],
          "Resource": ["arn:aws:s3:::BUCKET/v1/*", "arn:aws:s3:::BUCKET/probe/*"]
        },
        {
          "Sid": "ReadImages",
          "Effect": "Allow",
          "Action": ["s3:GetObject"],
          "Resource": ["arn:aws:s3:::BUCKET/images/*"]
        },
        {
          "Sid": "ReadModels",
          "Effect": "Allow",
          "Action": ["s3:ListBucket", "s3:GetObject"],
          "Resource": ["arn:aws:s3:::BUCKET-models", "arn:aws:s3:::BUCKET-models/*"]
        }
      ]
    }
---
# Source: segue/templates/secrets-job.yaml
# The Job cannot change or delete a Secret. RBAC cannot limit `create` to certain names.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: segue-secrets
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
    resourceNames:
      [segue-tenant, segue-keys, segue-api-key, segue-root-s3, segue-catalog-s3, segue-worker-s3,
       segue-ca, segue-ingress-tls, segue-router-tls, segue-worker-tls, segue-catalog-tls, segue-minio-tls,
       segue-operator-tls, segue-viewer-tls, segue-etcd-ca, segue-etcd-tls, segue-etcd-client-tls]
---
# Source: segue/templates/secrets-job.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: segue-secrets
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: segue-secrets}
subjects:
  - {kind: ServiceAccount, name: segue-secrets, namespace: "segue"}
---
# Source: segue/templates/catalog.yaml
# The catalog's state is in etcd, so any replica can serve any call.
apiVersion: v1
kind: Service
metadata:
  name: segue-catalog
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  selector: {app.kubernetes.io/name: segue-catalog}
  ports:
    - {name: grpc, port: 7000, targetPort: grpc, appProtocol: tls}
---
# Source: segue/templates/etcd.yaml
apiVersion: v1
kind: Service
metadata:
  name: segue-etcd
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  clusterIP: None
  # gRPC backs off for minutes from a name that does not resolve, but soon retries a refused connection.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: segue-etcd
  ports:
    - name: client
      port: 2379
      targetPort: client
---
# Source: segue/templates/ingress.yaml
# The API is plain HTTP. Terminate TLS in front of this Service.
apiVersion: v1
kind: Service
metadata:
  name: segue-ingress
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  type: ClusterIP
  selector: {app.kubernetes.io/name: segue-ingress}
  ports:
    - name: http
      port: 8000
      targetPort: http
---
# Source: segue/templates/minio.yaml
apiVersion: v1
kind: Service
metadata:
  name: segue-minio
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: segue-minio
  ports:
    - name: s3
      port: 9000
      targetPort: s3
---
# Source: segue/templates/router.yaml
# Ingresses connect to every router through this headless Service; a virtual IP would pin HTTP/2 to one of them.
# Unready and terminating routers are published too, because they can still finish streams and queue requests.
apiVersion: v1
kind: Service
metadata:
  name: segue-routers
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: segue-router}
  ports:
    - {name: grpc, port: 7000, targetPort: grpc, appProtocol: tls}
---
# Source: segue/templates/router.yaml
# A single address for debugging with grpcurl or `segue top`.
apiVersion: v1
kind: Service
metadata:
  name: segue-router
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  selector: {app.kubernetes.io/name: segue-router}
  ports:
    - {name: grpc, port: 7000, targetPort: grpc, appProtocol: tls}
---
# Source: segue/templates/catalog.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-catalog
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  replicas: 2
  # Without spare capacity, a new pod waits until an old one has finished its streams.
  progressDeadlineSeconds: 630
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-catalog
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-catalog
        app.kubernetes.io/part-of: segue
      annotations:
        prometheus.io/port: "9100"
        prometheus.io/scrape: "true"
    spec:
      # Service links would inject SEGUE_* variables that look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        runAsGroup: 65532
        runAsUser: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      tolerations:
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Exists
        tolerationSeconds: 10
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Exists
        tolerationSeconds: 10
      automountServiceAccountToken: false
      serviceAccountName: segue-catalog
      # Any preStop hook, shutdown_delay_s, shutdown_grace_s, and time to exit.
      terminationGracePeriodSeconds: 80
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: segue-catalog
      containers:
        - name: catalog
          image: segue-catalog:0.1.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports:
            - {name: grpc, containerPort: 7000}
            - {name: metrics, containerPort: 9100}
          env:
            - name: SEGUE_CATALOG_S3_ACCESS_KEY
              valueFrom:
                secretKeyRef:
                  key: access-key
                  name: segue-catalog-s3
                  optional: true
            - name: SEGUE_CATALOG_S3_SECRET_KEY
              valueFrom:
                secretKeyRef:
                  key: secret-key
                  name: segue-catalog-s3
                  optional: true
            - {name: SEGUE_CATALOG_CACHE_BUDGET_BYTES, value: "1GiB"}
            - {name: SEGUE_CATALOG_CACHE_BUDGET_CHUNKS, value: "262144"}
            - {name: SEGUE_CATALOG_ETCD_CA_FILE, value: "/etc/segue/etcd/ca.crt"}
            - {name: SEGUE_CATALOG_ETCD_CERT_FILE, value: "/etc/segue/etcd/tls.crt"}
            - {name: SEGUE_CATALOG_ETCD_ENDPOINT, value: "segue-etcd:2379"}
            - {name: SEGUE_CATALOG_ETCD_KEY_FILE, value: "/etc/segue/etcd/tls.key"}
            - {name: SEGUE_CATALOG_ETCD_QUOTA_BYTES, value: "2147483648"}
            - {name: SEGUE_CATALOG_LISTEN, value: "0.0.0.0:7000"}
            - {name: SEGUE_CATALOG_METRICS_LISTEN, value: "0.0.0.0:9100"}
            - {name: SEGUE_CATALOG_S3_BUCKET, value: "segue"}
            - {name: SEGUE_CATALOG_S3_CA_FILE, value: "/etc/segue/tls/ca.crt"}
            - {name: SEGUE_CATALOG_S3_CREATE_BUCKET, value: "false"}
            - {name: SEGUE_CATALOG_S3_ENDPOINT, value: "https://segue-minio:9000"}
            - {name: SEGUE_CATALOG_SHUTDOWN_DELAY_S, value: "10"}
            - {name: SEGUE_CATALOG_SHUTDOWN_GRACE_S, value: "30"}
            - {name: SEGUE_CATALOG_STARTUP_WAIT_S, value: "86400"}
            - {name: SEGUE_CATALOG_TLS_CA_FILE, value: "/etc/segue/tls/ca.crt"}
            - {name: SEGUE_CATALOG_TLS_CERT_FILE, value: "/etc/segue/tls/tls.crt"}
            - {name: SEGUE_CATALOG_TLS_KEY_FILE, value: "/etc/segue/tls/tls.key"}
          resources:
            limits:
              cpu: 1
              memory: 512Mi
            requests:
              cpu: 250m
          # /healthz checks only that the event loop responds, so neither a missing dependency nor a long download gets
          # the pod restarted. The probes use HTTP because gRPC probes cannot use TLS.
          # A frozen process cannot drain, so its restart does not wait for the pod's grace period.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          volumeMounts:
            - {name: tls, mountPath: /etc/segue/tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - mountPath: /etc/segue/etcd
              name: etcd-tls
              readOnly: true
      volumes:
        - name: tls
          secret: {secretName: segue-catalog-tls, defaultMode: 0440}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        - name: etcd-tls
          secret:
            defaultMode: 288
            secretName: segue-etcd-client-tls
---
# Source: segue/templates/ingress.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-ingress
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  replicas: 2
  # Without spare capacity, a new pod waits until an old one has finished its streams.
  progressDeadlineSeconds: 2400
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-ingress
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-ingress
        app.kubernetes.io/part-of: segue
      annotations:
        prometheus.io/port: "9100"
        prometheus.io/scrape: "true"
    spec:
      # Service links would inject SEGUE_* variables that look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        runAsGroup: 65532
        runAsUser: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      tolerations:
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Exists
        tolerationSeconds: 10
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Exists
        tolerationSeconds: 10
      automountServiceAccountToken: false
      # Any preStop hook, shutdown_delay_s, shutdown_grace_s, and time to exit.
      terminationGracePeriodSeconds: 1850
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: segue-ingress
      containers:
        - name: ingress
          image: segue-ingress:0.1.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports:
            - {name: http, containerPort: 8000}
            - {name: metrics, containerPort: 9100}
          env:
            - name: SEGUE_INGRESS_TENANT_SECRET
              valueFrom:
                secretKeyRef:
                  key: tenant-secret
                  name: segue-tenant
            - {name: SEGUE_INGRESS_CATALOG, value: "segue-catalog:7000"}
            - {name: SEGUE_INGRESS_KEYS_FILE, value: "/etc/segue/keys/keys.toml"}
            - {name: SEGUE_INGRESS_LISTEN, value: "0.0.0.0:8000"}
            - {name: SEGUE_INGRESS_METRICS_LISTEN, value: "0.0.0.0:9100"}
            - {name: SEGUE_INGRESS_REQUEST_DEADLINE_S, value: "1800"}
            - {name: SEGUE_INGRESS_REQUEST_MEMORY_BYTES, value: "1536MiB"}
            - {name: SEGUE_INGRESS_ROUTERS, value: "segue-routers:7000"}
            - {name: SEGUE_INGRESS_ROUTER_WAIT_S, value: "60"}
            - {name: SEGUE_INGRESS_SHUTDOWN_DELAY_S, value: "10"}
            - {name: SEGUE_INGRESS_SHUTDOWN_GRACE_S, value: "1800"}
            - {name: SEGUE_INGRESS_STARTUP_WAIT_S, value: "86400"}
            - {name: SEGUE_INGRESS_STORED_RESPONSE_BYTES, value: "24GiB"}
            - {name: SEGUE_INGRESS_TLS_CA_FILE, value: "/etc/segue/tls/ca.crt"}
            - {name: SEGUE_INGRESS_TLS_CERT_FILE, value: "/etc/segue/tls/tls.crt"}
            - {name: SEGUE_INGRESS_TLS_KEY_FILE, value: "/etc/segue/tls/tls.key"}
          resources:
            limits:
              cpu: 2
              memory: 4Gi
            requests:
              cpu: 500m
              memory: 3Gi
          # /healthz checks only that the event loop responds, so neither a missing dependency nor a long download gets
          # the pod restarted. The probes use HTTP because gRPC probes cannot use TLS.
          # A frozen process cannot drain, so its restart does not wait for the pod's grace period.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          volumeMounts:
            - {name: tls, mountPath: /etc/segue/tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - mountPath: /etc/segue/keys
              name: keys
              readOnly: true
      volumes:
        - name: tls
          secret: {secretName: segue-ingress-tls, defaultMode: 0440}
        - name: tmp
          emptyDir: {sizeLimit: 512Mi}
        - name: keys
          secret:
            defaultMode: 288
            secretName: segue-keys
---
# Source: segue/templates/router.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-router
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  replicas: 2
  # Without spare capacity, a new pod waits until an old one has finished its streams.
  progressDeadlineSeconds: 660
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-router
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-router
        app.kubernetes.io/part-of: segue
      annotations:
        prometheus.io/port: "9100"
        prometheus.io/scrape: "true"
        segue/config: |-
          [router.pool]
          no_coverage_wait_s = 900
    spec:
      # Service links would inject SEGUE_* variables that look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        runAsGroup: 65532
        runAsUser: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      tolerations:
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Exists
        tolerationSeconds: 10
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Exists
        tolerationSeconds: 10
      automountServiceAccountToken: false
      # Any preStop hook, shutdown_delay_s, shutdown_grace_s, and time to exit.
      terminationGracePeriodSeconds: 145
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: segue-router
      containers:
        - name: router
          image: segue-router:0.1.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports:
            - {name: grpc, containerPort: 7000}
            - {name: metrics, containerPort: 9100}
          env:
            - {name: SEGUE_CONFIG, value: "/etc/segue/config/segue.toml"}
            - {name: SEGUE_ROUTER_CATALOG, value: "segue-catalog:7000"}
            - {name: SEGUE_ROUTER_LISTEN, value: "0.0.0.0:7000"}
            - {name: SEGUE_ROUTER_METRICS_LISTEN, value: "0.0.0.0:9100"}
            - {name: SEGUE_ROUTER_SHUTDOWN_GRACE_S, value: "60"}
            - {name: SEGUE_ROUTER_STARTUP_WAIT_S, value: "86400"}
            - {name: SEGUE_ROUTER_TLS_CA_FILE, value: "/etc/segue/tls/ca.crt"}
            - {name: SEGUE_ROUTER_TLS_CERT_FILE, value: "/etc/segue/tls/tls.crt"}
            - {name: SEGUE_ROUTER_TLS_KEY_FILE, value: "/etc/segue/tls/tls.key"}
          resources:
            limits:
              cpu: 2
              memory: 1Gi
            requests:
              cpu: 500m
          lifecycle:
            preStop:
              sleep: {seconds: 45}
          # /healthz checks only that the event loop responds, so neither a missing dependency nor a long download gets
          # the pod restarted. The probes use HTTP because gRPC probes cannot use TLS.
          # A frozen process cannot drain, so its restart does not wait for the pod's grace period.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          volumeMounts:
            - {name: tls, mountPath: /etc/segue/tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - mountPath: /etc/segue/config
              name: config
              readOnly: true
      volumes:
        - name: tls
          secret: {secretName: segue-router-tls, defaultMode: 0440}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        - downwardAPI:
            items:
            - fieldRef:
                fieldPath: metadata.annotations['segue/config']
              path: segue.toml
          name: config
---
# Source: segue/templates/workers.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-worker-qwen
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
    app.kubernetes.io/name: segue-worker
    segue/model: "qwen"
spec:
  replicas: 2
  # A new pod may wait for a node, the image and the weights for half an hour, or as long as requests wait for it.
  # Before that, it may wait for the GPU of a pod that is draining.
  progressDeadlineSeconds: 2700
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-worker
      segue/model: qwen
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-worker
        app.kubernetes.io/part-of: segue
        segue/model: qwen
      annotations:
        prometheus.io/port: "9100"
        prometheus.io/scrape: "true"
    spec:
      # Service links would inject SEGUE_* variables that look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        runAsGroup: 65532
        runAsUser: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      tolerations:
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Exists
        tolerationSeconds: 30
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Exists
        tolerationSeconds: 30
      - effect: NoSchedule
        key: nvidia.com/gpu
        operator: Exists
      automountServiceAccountToken: false
      serviceAccountName: segue-worker
      # Any preStop hook, shutdown_delay_s, shutdown_grace_s, and time to exit.
      terminationGracePeriodSeconds: 305
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: segue-worker
              segue/model: qwen
      initContainers:
        - args:
          - Qwen/Qwen3-8B
          - --host=127.0.0.1
          - --port=8000
          - --revision=b968826d9c46dd6066d109eabc6255188de91218
          - --served-model-name=Qwen/Qwen3-8B
          - --structured-outputs-config={"backend":"guidance","enable_in_reasoning":true}
          - --max-num-seqs=256
          - --shutdown-timeout=5
          - --enable-prompt-tokens-details
          - --enable-scale-out
          command:
          - sh
          - -c
          - rm -f /dev/shm/vllm_offload_* /dev/shm/segue_loaded; exec vllm serve "$@"
          - vllm
          env:
          - name: HF_TOKEN
            valueFrom:
              secretKeyRef:
                key: token
                name: segue-hub
                optional: true
          - name: POD_IP
            valueFrom:
              fieldRef:
                fieldPath: status.podIP
          - name: FLASHINFER_CUBIN_DIR
            value: /data/flashinfer/cubins
          - name: FLASHINFER_WORKSPACE_BASE
            value: /data/flashinfer
          - name: HF_HOME
            value: /data/huggingface
          - name: HOME
            value: /data/home
          - name: LOGNAME
            value: vllm
          - name: TRITON_CACHE_DIR
            value: /data/triton
          - name: VLLM_CACHE_ROOT
            value: /data/vllm
          - name: VLLM_HOST_IP
            value: 127.0.0.1
          - name: VLLM_NO_USAGE_STATS
            value: "1"
          image: vllm/vllm-openai:v0.36.0
          livenessProbe:
            exec:
              command:
              - python3
              - -I
              - -S
              - -c
              - |
                """The liveness probe of the vLLM sidecar.
        
                Loading has no time limit, so the probe succeeds until /health has answered once, which a file then records.
                /health also succeeds while the engine hangs, so from then on each rank must generate a token. A busy server would queue
                that request. A ready worker therefore counts as success, because it exits when its server stops making progress.
                """
        
                import json
                import sys
                from contextlib import suppress
                from http.client import HTTPConnection, HTTPException
                from pathlib import Path
        
        
                def status(port: str, path: str, body: str | None = None, rank: int | None = None) -> int:
                    headers = {"Content-Type": "application/json"}
                    if rank is not None:
                        headers["X-data-parallel-rank"] = str(rank)
                    connection = HTTPConnection("127.0.0.1", int(port), timeout=50 if body else 5)
                    connection.request("POST" if body else "GET", path, body, headers)
                    return connection.getresponse().status
        
        
                def succeeds(port: str, path: str) -> bool:
                    with suppress(OSError, HTTPException):
                        return status(port, path) == 200
                    return False
        
        
                def main(loaded_file: str, port: str, worker_port: str, model: str, ranks: str) -> None:
                    if not Path(loaded_file).exists():
                        if succeeds(port, "/health"):
                            Path(loaded_file).touch()
                        return
                    if succeeds(worker_port, "/readyz"):
                        return
                    body = json.dumps({"model": model, "prompt": [1], "max_tokens": 1, "temperature": 0})
                    for rank in range(int(ranks)):
                        try:
                            code = status(port, "/v1/completions", body, rank if int(ranks) > 1 else None)
                        except (OSError, HTTPException) as error:
                            sys.exit(f"vLLM does not answer ({error})")
                        if code >= 500:  # A restart would not cure any other status.
                            sys.exit(f"vLLM answers with status {code}")
        
        
                if __name__ == "__main__":
                    main(*sys.argv[1:])
              - /dev/shm/segue_loaded
              - "8000"
              - "9100"
              - Qwen/Qwen3-8B
              - "1"
            failureThreshold: 10
            periodSeconds: 60
            terminationGracePeriodSeconds: 30
            timeoutSeconds: 60
          name: vllm
          resources:
            limits:
              cpu: 12
              memory: 32Gi
              nvidia.com/gpu: 1
            requests:
              cpu: 4
              ephemeral-storage: 128Gi
          restartPolicy: Always
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
          - mountPath: /data
            name: data
          - mountPath: /dev/shm
            name: shm
          - mountPath: /tmp
            name: vllm-tmp
      containers:
        - name: worker
          image: segue-worker:0.1.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports:
            - {name: grpc, containerPort: 7000}
            - {name: metrics, containerPort: 9100}
            - {name: peer, containerPort: 7001}
          env:
            - name: HF_TOKEN
              valueFrom:
                secretKeyRef:
                  key: token
                  name: segue-hub
                  optional: true
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: SEGUE_WORKER_S3_ACCESS_KEY
              valueFrom:
                secretKeyRef:
                  key: access-key
                  name: segue-worker-s3
                  optional: true
            - name: SEGUE_WORKER_S3_SECRET_KEY
              valueFrom:
                secretKeyRef:
                  key: secret-key
                  name: segue-worker-s3
                  optional: true
            - name: SEGUE_WORKER_WORKER_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: SEGUE_WORKER_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - {name: HF_HOME, value: "/data/huggingface"}
            - {name: SEGUE_WORKER_ADVERTISE, value: "$(POD_IP):7000"}
            - {name: SEGUE_WORKER_CACHE_DIR, value: "/data/models"}
            - {name: SEGUE_WORKER_CATALOG, value: "segue-catalog:7000"}
            - {name: SEGUE_WORKER_ENGINE, value: "remote"}
            - {name: SEGUE_WORKER_ENGINE_MEMORY_ONLY, value: "true"}
            - {name: SEGUE_WORKER_ENGINE_URL, value: "http://127.0.0.1:8000"}
            - {name: SEGUE_WORKER_LANES, value: "256"}
            - {name: SEGUE_WORKER_LISTEN, value: "0.0.0.0:7000"}
            - {name: SEGUE_WORKER_METRICS_LISTEN, value: "0.0.0.0:9100"}
            - {name: SEGUE_WORKER_MODEL, value: "Qwen/Qwen3-8B@b968826d9c46dd6066d109eabc6255188de91218"}
            - {name: SEGUE_WORKER_PEER_PORT, value: "7001"}
            - {name: SEGUE_WORKER_S3_BUCKET, value: "segue"}
            - {name: SEGUE_WORKER_S3_CA_FILE, value: "/etc/segue/tls/ca.crt"}
            - {name: SEGUE_WORKER_S3_ENDPOINT, value: "https://segue-minio:9000"}
            - {name: SEGUE_WORKER_SERVED_MODEL_NAME, value: "Qwen/Qwen3-8B"}
            - {name: SEGUE_WORKER_SHUTDOWN_GRACE_S, value: "300"}
            - {name: SEGUE_WORKER_STARTUP_WAIT_S, value: "86400"}
            - {name: SEGUE_WORKER_TLS_CA_FILE, value: "/etc/segue/tls/ca.crt"}
            - {name: SEGUE_WORKER_TLS_CERT_FILE, value: "/etc/segue/tls/tls.crt"}
            - {name: SEGUE_WORKER_TLS_KEY_FILE, value: "/etc/segue/tls/tls.key"}
          resources:
            limits:
              cpu: 2
              memory: 2Gi
            requests:
              cpu: 1
          # /healthz checks only that the event loop responds, so neither a missing dependency nor a long download gets
          # the pod restarted. The probes use HTTP because gRPC probes cannot use TLS.
          # A frozen process cannot drain, so its restart does not wait for the pod's grace period.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 12
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          volumeMounts:
            - {name: tls, mountPath: /etc/segue/tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - mountPath: /data
              name: data
      volumes:
        - name: tls
          secret: {secretName: segue-worker-tls, defaultMode: 0440}
        - name: tmp
          emptyDir: {sizeLimit: 1Gi}
        - emptyDir:
            medium: Memory
            sizeLimit: 4Gi
          name: shm
        - emptyDir:
            sizeLimit: 10Gi
          name: vllm-tmp
        - emptyDir: {}
          name: data
---
# Source: segue/templates/etcd.yaml
# A single etcd member. While it is unavailable, services keep serving from their cached view of the cluster.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: segue-etcd
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  replicas: 1
  serviceName: segue-etcd
  # With the default policy, a corrected upgrade would not replace a pod that cannot start.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-etcd
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: segue
        app.kubernetes.io/name: segue-etcd
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9100"
    spec:
      automountServiceAccountToken: false
      # Service links would inject SEGUE_* variables that look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        runAsGroup: 65532
        runAsUser: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: etcd
          image: segue-etcd:0.1.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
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
            # The catalog compacts the history, and stops uploads well before this quota.
            - --quota-backend-bytes=2147483648
            # This many transactions stay in memory and in the write-ahead log. The default is ten times as many.
            - --snapshot-count=10000
          ports:
            - name: client
              containerPort: 2379
            - name: metrics
              containerPort: 9100
          resources:
            limits:
              cpu: 1
              memory: 1Gi
            requests:
              cpu: 250m
          startupProbe:
            httpGet:
              path: /health
              port: metrics
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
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
          requests: {storage: 8Gi}
---
# Source: segue/templates/minio.yaml
# One MinIO server, for evaluation only. Only this pod has the root key.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: segue-minio
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  replicas: 1
  serviceName: segue-minio
  # With the default policy, a corrected upgrade would not replace a pod that cannot start.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-minio
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: segue
        app.kubernetes.io/name: segue-minio
      annotations:
        segue/setup-checksum: 72bc1b6337c41b029253d65a8071997ea44e1e56d931e0f8f32aff5e94520d45
    spec:
      automountServiceAccountToken: false
      # Service links would inject SEGUE_* variables that look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        runAsGroup: 65532
        runAsUser: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: minio
          image: segue-minio:0.1.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args: [server, /data, "--address=0.0.0.0:9000", --certs-dir=/etc/segue/tls]
          env:
            - name: HOME
              value: /tmp
            - name: MINIO_BROWSER
              value: "off"
            - name: MINIO_UPDATE
              value: "off"
            # By default, evicted chunks would take up the volume for five more minutes. MinIO applies this
            # interval only after its first cleanup, five minutes after its start.
            - name: MINIO_API_DELETE_CLEANUP_INTERVAL
              value: 10s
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
            limits:
              cpu: 2
              memory: 1Gi
            requests:
              cpu: 250m
          startupProbe:
            httpGet:
              path: /minio/health/live
              port: s3
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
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
          image: segue-catalog:0.1.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command: [python, /etc/segue/setup/minio_setup.py]
          env:
            - name: ENDPOINT
              value: 127.0.0.1:9000
            - name: CA_FILE
              value: /etc/segue/tls/CAs/ca.crt
            - name: READY_FILE
              value: /tmp/ready
            - name: BUCKET
              value: "segue"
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
              # The whole installation waits for this container, so it needs a fair share of a busy node.
              cpu: 100m
              memory: 192Mi
            limits:
              cpu: 1
              memory: 192Mi
          readinessProbe:
            exec:
              command: [test, -e, /tmp/ready]
            periodSeconds: 5
            timeoutSeconds: 3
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
          requests: {storage: 50Gi}
---
# Source: segue/templates/secrets-job.yaml
# Creates the missing Secrets, for which the other pods wait. A Job's pod cannot be changed, so its hash is in the name.
apiVersion: batch/v1
kind: Job
metadata:
  name: segue-secrets-c98a04e5
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
    app.kubernetes.io/name: segue-secrets
spec:
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: segue
        app.kubernetes.io/name: segue-secrets
    spec:
      # Service links would inject SEGUE_* variables that look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        runAsGroup: 65532
        runAsUser: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      serviceAccountName: segue-secrets
      restartPolicy: Never
      containers:
        - name: secrets
          image: segue-catalog:0.1.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command: [python, -m, segue.secrets]
          resources:
            requests: {cpu: 100m}
            limits: {cpu: 1, memory: 128Mi}
