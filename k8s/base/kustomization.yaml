# Segue's four services. You provide etcd, an S3 store and two Secrets; see docs/deploy.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: segue
labels:
  - pairs:
      app.kubernetes.io/part-of: segue
    includeTemplates: true
resources:
  - catalog.yaml
  - router.yaml
  - ingress.yaml
  - worker.yaml
  - models.yaml
configMapGenerator:
  # Its name gets a hash of its content, so that a changed setting rolls the pods.
  - name: segue-settings
    envs: [settings.env]
