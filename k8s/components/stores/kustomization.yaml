# One etcd member and one MinIO server, for evaluation only: neither is replicated, and this MinIO release is old.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
labels:
  - pairs:
      app.kubernetes.io/part-of: segue
    includeTemplates: true
resources:
  - etcd.yaml
  - minio.yaml
  - network-policies.yaml
configMapGenerator:
  - name: segue-minio-setup
    files: [minio_setup.py, catalog-policy.json, worker-policy.json]
  - name: segue-settings
    behavior: merge
    literals:
      - SEGUE_CATALOG_ETCD_ENDPOINT=segue-etcd:2379
      - SEGUE_CATALOG_S3_ENDPOINT=https://segue-minio:9000
      - SEGUE_CATALOG_S3_CA_FILE=/etc/segue/tls/ca.crt
      - SEGUE_WORKER_S3_ENDPOINT=https://segue-minio:9000
      - SEGUE_WORKER_S3_CA_FILE=/etc/segue/tls/ca.crt
