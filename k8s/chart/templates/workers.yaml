{{- range $key, $model := include "segue.models" . | mustFromJson }}
{{- $selector := dict "app.kubernetes.io/name" "segue-worker" "segue/model" $key }}
{{- $wiring := include "segue.worker.wiring" (list $ $model) | fromYaml }}
{{- $_ := set $model "resources" (merge $model.resources $wiring.resources) }}
{{- $_ = set $model "tolerations" $wiring.tolerations }}
{{- if $model.server }}
{{- /* The team's own init containers come first, because they may fetch the server's files. */}}
{{- $containers := include "segue.stockVllm.containers" (list $ $model $wiring) | fromYamlArray }}
{{- $_ = set $model "initContainers" (concat ($model.initContainers | default list) $containers) }}
{{- $_ = set $model "resources" $model.stockVllm.workerResources }}
{{- end }}
---
apiVersion: apps/v1
kind: {{ $model.disk.persistent | ternary "StatefulSet" "Deployment" }}
metadata: {{- include "segue.model.metadata" (list $ $key) | nindent 2 }}
spec:
  {{- /* With a number here, every upgrade would undo the autoscaler's work. */}}
  {{- if not $model.autoscaled }}
  replicas: {{ $model.scaling.min }}
  {{- end }}
  {{- if $model.disk.persistent }}
  # Routers and peers dial a worker's IP address, so it needs no Service.
  serviceName: ""
  podManagementPolicy: Parallel
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {{- toYaml $wiring.claim | nindent 8 }}
  {{- else }}
  # A new pod may wait for a node, the image and the weights for half an hour, or as long as requests wait for it.
  # Before that, it may wait for the GPU of a pod that is draining.
  progressDeadlineSeconds: {{ add 600 (ceil $model.settings.shutdown_grace_s) (max 1800 (include "segue.noCoverageWaitSeconds" $ | float64 | int)) }}
  strategy:
    rollingUpdate: {{- toYaml $model.rollout | nindent 6 }}
  {{- end }}
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    {{- include "segue.servicePod" (dict "root" $ "service" "worker" "values" $model "wiring" $wiring "selector" $selector "placement" $model) | nindent 4 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "segue.model.metadata" (list $ $key) | nindent 2 }}
spec:
  {{- toYaml $model.disruptionBudget | nindent 2 }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
{{- end }}
