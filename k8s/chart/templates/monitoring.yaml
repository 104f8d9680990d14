{{- define "segue.monitoring.metadata" -}}
{{ merge (dict "labels" (deepCopy .Values.monitoring.labels)) (include "segue.metadata" (list . "segue") | fromYaml) | toYaml }}
{{- end -}}

{{- if .Values.monitoring.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- include "segue.monitoring.metadata" . | nindent 2 }}
spec:
  # The jobs are named segue-ingress, segue-router, segue-worker and segue-catalog.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {app.kubernetes.io/part-of: segue}
  podMetricsEndpoints:
    - {port: metrics, interval: 15s}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "segue.monitoring.metadata" . | nindent 2 }}
{{- $alerts := .Files.Get "files/alerts.yaml" }}
{{- range include "segue.models" . | mustFromJson }}
{{- if and .autoscaled (not .scaling.min) }}{{ $alerts = replace "for: 6m  #" "for: 25m  #" $alerts }}{{ end }}
{{- end }}
spec: {{- regexReplaceAll "\n+" $alerts "\n" | trim | nindent 2 }}
---
# Grafana's sidecar loads the ConfigMaps that have this label.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "segue.metadata" (list . "segue-grafana-dashboard") | nindent 2 }}
    grafana_dashboard: "1"
data:
  segue.json: | {{- .Files.Get "files/grafana-dashboard.json" | trim | nindent 4 }}
{{- end }}
