apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: segue
spec:
  # The jobs are named segue-ingress, segue-router, segue-worker and segue-catalog.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      app.kubernetes.io/part-of: segue
  podMetricsEndpoints:
    - port: metrics
      interval: 15s
