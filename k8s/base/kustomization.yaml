# Segue's four services. An overlay adds etcd and an S3 store, and the NetworkPolicies to reach them; see docs/deploy.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: segue
labels:
  - pairs:
      app.kubernetes.io/part-of: segue
    includeTemplates: true
resources:
  - namespace.yaml
  - catalog.yaml
  - router.yaml
  - ingress.yaml
  - worker.yaml
  - network-policies.yaml
configMapGenerator:
  # Its name gets a hash of its content, so that a changed setting rolls the pods.
  - name: segue-settings
    envs: [settings.env]
