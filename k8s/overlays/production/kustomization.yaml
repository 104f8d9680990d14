# GPU workers with your own etcd and object store. Requires cert-manager, the Prometheus Operator and KEDA.
# docs/deploy.md shows how to name your stores and your registry.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: segue
labels:
  - pairs:
      app.kubernetes.io/part-of: segue
resources:
  - ../../base
  - autoscaling.yaml
  - certificates.yaml
  - network-policies.yaml
  - pod-monitor.yaml
components:
  - ../../components/monitoring
  # Remove this for CPU workers.
  - ../../components/cuda
patches:
  # Otherwise every `kubectl apply` would undo the autoscaler's work.
  - target:
      kind: StatefulSet
      name: segue-worker
    patch: |-
      - op: remove
        path: /spec/replicas
