# A self-contained trial deployment with one etcd member and one MinIO server, and so without high availability.
# Create the two Secrets first; see docs/deploy.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: segue
labels:
  - pairs:
      app.kubernetes.io/part-of: segue
    includeTemplates: true
resources:
  - namespace.yaml
  - ../../base
  - etcd.yaml
  - minio.yaml
configMapGenerator:
  - name: segue-settings
    behavior: merge
    literals:
      - SEGUE_CATALOG_ETCD_ENDPOINT=segue-etcd:2379
      - SEGUE_CATALOG_S3_ENDPOINT=http://segue-minio:9000
      - SEGUE_WORKER_S3_ENDPOINT=http://segue-minio:9000
      - SEGUE_WORKER_THREADS=2
patches:
  # Single-node clusters rarely support ReadWriteMany. This keeps workers and ingresses on one node.
  - target:
      kind: PersistentVolumeClaim
      name: segue-models
    patch: |-
      - op: replace
        path: /spec/accessModes
        value: [ReadWriteOnce]
  - target:
      kind: StatefulSet
      name: segue-worker
    patch: |-
      - op: replace
        path: /spec/template/spec/containers/0/resources/requests/cpu
        value: 1
      - op: replace
        path: /spec/template/spec/containers/0/resources/limits/cpu
        value: 2
