# A self-contained trial deployment on NVIDIA GPUs. Run `segue secrets` first; see docs/deploy.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: segue
resources:
  - ../../base
components:
  - ../../components/stores
  - ../../components/cuda
patches:
  - target:
      kind: StatefulSet
      name: segue-minio
    patch: |-
      - op: replace
        path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage
        value: 1Ti
      - op: replace
        path: /spec/template/spec/containers/0/resources
        value:
          requests: {cpu: 2, memory: 8Gi}
          limits: {cpu: 8, memory: 8Gi}
