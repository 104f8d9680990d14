{{- range $key, $model := include "segue.models" . | mustFromJson }}
{{- if $model.autoscaled }}
{{- $namespace := printf "namespace=%q" $.Release.Namespace }}
{{- $ownName := printf "%s, model_name=%q" $namespace $model.name }}
{{- $patterns := list (regexQuoteMeta $model.name) }}
{{- range $model.scaling.otherNames }}
{{- $patterns = append $patterns (regexQuoteMeta .) }}
{{- end }}
{{- $allNames := printf "%s, model_name=~%q" $namespace (join "|" $patterns) }}
---
# Each trigger asks for its query's value divided by its threshold, and the larger number of workers wins.
# GPU utilization would mislead, because one request is enough to keep a GPU busy.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {{- include "segue.model.metadata" (list $ $key) | nindent 2 }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: {{ $model.disk.persistent | ternary "StatefulSet" "Deployment" }}
    name: segue-worker-{{ $key }}
  minReplicaCount: {{ $model.scaling.min }}
  maxReplicaCount: {{ $model.scaling.max }}
  {{- if not $model.scaling.min }}
  pollingInterval: 5
  cooldownPeriod: {{ $model.scaling.idleSeconds }}
  {{- end }}
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleUp:
          stabilizationWindowSeconds: {{ $model.scaling.busySeconds }}
          policies:
            - {{ include "segue.scalingPolicy" $model.scaling.up }}
        scaleDown:
          stabilizationWindowSeconds: {{ $model.scaling.idleSeconds }}
          policies:
            - {{ include "segue.scalingPolicy" $model.scaling.down }}
  triggers:
    # The terms are the concurrent requests; the shed ones, as if each had run for 15 s; and up to one more for
    # requests that came and went between two scrapes. The ingresses learn of a model from its first worker, so the
    # last line asks for a worker while they are scraped but have no series for the model's own name.
    - type: prometheus
      name: requests
      metricType: AverageValue
      metadata:
        serverAddress: {{ quote $.Values.monitoring.prometheusUrl }}
        query: |-
          sum(avg_over_time(segue_ingress_model_requests_in_flight{ {{- $allNames -}} }[2m]))
          + 15 * sum(rate(segue_ingress_model_requests_total{ {{- $allNames }}, outcome="shed"}[2m]))
          + clamp_max(sum(rate(segue_ingress_model_requests_total{ {{- $allNames -}} }[2m])), 1)
          {{- if $model.scaling.otherNames }}
          and group(segue_ingress_model_requests_in_flight{ {{- $ownName -}} })
          {{- end }}
          or group(segue_ingress_requests_in_flight{ {{- $namespace -}} })
        threshold: {{ quote $model.scaling.targetRequests }}
        # Missing metrics must not look like an idle cluster.
        ignoreNullValues: "false"
    # A few very long prompts can fill a worker, too. A worker has one queue for all its names.
    - type: prometheus
      name: queue-delay
      metricType: AverageValue
      metadata:
        serverAddress: {{ quote $.Values.monitoring.prometheusUrl }}
        query: |-
          sum(avg_over_time(segue_worker_queue_seconds{ {{- $ownName -}} }[2m])) or vector(0)
        threshold: {{ quote $model.scaling.targetQueueSeconds }}
        activationThreshold: {{ quote $model.scaling.targetQueueSeconds }}
{{- end }}
{{- end }}
