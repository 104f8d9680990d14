# The alerts for the Prometheus Operator, and the dashboard for Grafana's sidecar (docs/operate.md).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - prometheus-rule.yaml
configMapGenerator:
  - name: segue-grafana-dashboard
    files:
      - segue.json=grafana-dashboard.json
    options:
      disableNameSuffixHash: true
      labels:
        grafana_dashboard: "1"
