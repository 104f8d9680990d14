{{/* Every model's values by key, checked and merged with the defaults under `worker`. Takes the root context. */}}
{{- define "segue.models" -}}
{{- $models := dict }}
{{- $spotNodeLabels := include "segue.spotNodeLabels" . | mustFromJson }}
{{- range $key, $entry := .Values.models }}
{{- if $entry }}
  {{- $model := mergeOverwrite (deepCopy $.Values.worker) (deepCopy $entry) }}
  {{- $command := include "segue.vllm.command" $model.args | mustFromJson }}
  {{- $_ := set $model "neededGpus" (include "segue.vllm.gpus" $command | atoi) }}
  {{- $isStock := dig "stockVllm" "image" "" $model }}
  {{- if $isStock }}
    {{- if ne ($entry.engine | default "remote") "remote" }}
      {{- fail (printf "models.%s: engine is %s, but stockVllm.image selects the remote engine; remove the first, or set the second to \"\"" $key $entry.engine) }}
    {{- end }}
    {{- $_ = set $model "engine" "remote" }}
    {{- if kindIs "invalid" $model.gpus }}{{ $_ = set $model "gpus" ($model.neededGpus | default 1) }}{{ end }}
  {{- end }}
  {{- $model = mergeOverwrite (include "segue.model.sizes" $model | fromYaml) $model }}
  {{- $name := hasPrefix "s3://" $model.source | ternary (base $model.source) $model.source }}
  {{- $_ = set $model "name" ($model.name | default (splitList "@" $name | first)) }}
  {{- $_ = set $model "scaling" (mergeOverwrite (deepCopy ($model.defaultScaling | default dict)) ($model.scaling | default dict)) }}
  {{- if kindIs "invalid" $model.scaling.min }}{{ $_ = set $model.scaling "min" 1 }}{{ end }}
  {{- $_ = set $model.scaling "max" ($model.scaling.max | default $model.scaling.min) }}
  {{- $_ = set $model "autoscaled" (gt (int $model.scaling.max) (int $model.scaling.min)) }}
  {{- $_ = set $model "rollout" (include "segue.model.rollout" $model | fromYaml) }}
  {{- $_ = set $model "mayUseSpot" (and (not (empty $spotNodeLabels)) (ne $model.spot "never")) }}
  {{- $_ = set $model "disruptionBudget" (include "segue.model.disruptionBudget" (list $ $entry $model) | fromYaml) }}
  {{- $_ = set $model "settings" ($model.settings | default dict) }}
  {{- if kindIs "invalid" $model.settings.shutdown_grace_s }}
    {{- $_ = set $model.settings "shutdown_grace_s" ($model.mayUseSpot | ternary 25 300) }}
  {{- end }}
  {{- /* Helm drops a null only where it overrides a default of the same path. */}}
  {{- range $map := values $model.resources }}
    {{- range $name, $value := $map }}
      {{- if kindIs "invalid" $value }}{{ $_ = unset $map $name }}{{ end }}
    {{- end }}
  {{- end }}
  {{- with include "segue.model.problem" (list $ $model) }}
    {{- fail (printf "models.%s: %s" $key .) }}
  {{- end }}
  {{- if $isStock }}
    {{- $stock := dict "root" $ "model" $model "command" $command }}
    {{- with include "segue.stockVllm.problem" $stock }}
      {{- fail (printf "models.%s: %s" $key .) }}
    {{- end }}
    {{- $model = include "segue.stockVllm.model" $stock | mustFromJson }}
  {{- end }}
  {{- $_ = set $models $key $model }}
{{- end }}
{{- end }}
{{- toJson $models }}
{{- end }}

{{/* A worker's default resources and disk (docs/deploy.md, "GPUs"). Takes the model. */}}
{{- define "segue.model.sizes" -}}
{{- $gpus := int .gpus }}
{{- $isStock := dig "stockVllm" "image" "" . | empty | not }}
{{- if $gpus -}}
resources:
  requests: {cpu: {{ mul $gpus ($isStock | ternary 4 8) }}}
  limits: {cpu: {{ mul $gpus 12 }}, memory: {{ mul $gpus ($isStock | ternary 32 144) }}Gi}
disk: {modelGiB: {{ mul $gpus 128 }}, ssdTierGiB: {{ mul $gpus 160 }}}
{{- else -}}
resources:
  requests: {cpu: 4}
  limits: {cpu: 4, memory: 6Gi}
disk: {modelGiB: 4, ssdTierGiB: 16}
{{- end }}
{{- end }}

{{/* A model's `rollout` with its default for maxUnavailable, which keeps the last worker running. Takes the model. */}}
{{- define "segue.model.rollout" -}}
{{- $rollout := .rollout | default dict }}
{{- $maxSurge := dig "maxSurge" 1 $rollout }}
{{- $keepsOldPod := and (le (int .scaling.min) 1) (not (include "segue.isZero" $maxSurge)) -}}
maxSurge: {{ $maxSurge }}
maxUnavailable: {{ dig "maxUnavailable" ($keepsOldPod | ternary 0 1) $rollout }}
{{- end }}

{{/*
The field of a model's PodDisruptionBudget. Takes the root context, the model's own entry and the merged model.
A budget may have only one field, so the entry's replaces that of `worker`.

A refused eviction keeps SIGTERM from a worker whose spot node is reclaimed. maxUnavailable counts every Pending pod as
disrupted, whereas minAvailable counts only the ready ones. Protecting a lone worker would block its node's drain.
*/}}
{{- define "segue.model.disruptionBudget" -}}
{{- $model := index . 2 }}
{{- $budget := dict "maxUnavailable" 1 }}
{{- if $model.mayUseSpot }}
  {{- $budget = dict "minAvailable" (ge (int $model.scaling.min) 2 | ternary 1 0) }}
{{- end }}
{{- range $layer := list (index . 0).Values.worker (index . 1) }}
  {{- range $field, $value := $layer.disruptionBudget }}
    {{- if not (kindIs "invalid" $value) }}{{ $budget = dict $field $value }}{{ end }}
  {{- end }}
{{- end }}
{{- toYaml $budget }}
{{- end }}

{{/* A policy of a HorizontalPodAutoscaler. Takes `scaling.up` or `scaling.down`. */}}
{{- define "segue.scalingPolicy" -}}
{{- $workers := include "segue.text" .workers -}}
{type: {{ hasSuffix "%" $workers | ternary "Percent" "Pods" }}, value: {{ trimSuffix "%" $workers }}, periodSeconds: {{ .seconds }}}
{{- end }}

{{/* Text if a number or percentage of pods is zero, and otherwise nothing. */}}
{{- define "segue.isZero" -}}
{{- regexFind "^0+%?$" (toString .) }}
{{- end }}

{{/* The seconds for which a request waits while its model has no worker. Takes the root context. */}}
{{- define "segue.noCoverageWaitSeconds" -}}
{{- $default := 900 }}
{{- range include "segue.models" . | mustFromJson }}
  {{- if or .autoscaled .mayUseSpot }}
    {{- $default = 1800 }}
  {{- end }}
{{- end }}
{{- dig "pool" "no_coverage_wait_s" $default .Values.router | toJson }}
{{- end }}

{{/* The first mistake that the schema cannot see, if any. Takes the root context and a model. */}}
{{- define "segue.model.problem" -}}
{{- $model := index . 1 }}
{{- $s3 := (index . 0).Values.s3 }}
{{- $bucket := regexFind "^s3://[^/]+" $model.source | trimPrefix "s3://" }}
{{- $isStock := dig "stockVllm" "image" "" $model }}
{{- $runsVllm := or $isStock (eq $model.engine "vllm") }}
{{- $knowsGpus := and $runsVllm $model.gpus $model.neededGpus (not (dig "env" "SEGUE_WORKER_VLLM_ARGS" "" $model)) }}
{{- if not (regexMatch "^(tiny|/.+|s3://[a-z0-9][a-z0-9.-]{1,61}[a-z0-9](/[^/ ]+)*/?|[^/@ ]+/[^/@ ]+@[^/@ ]+)$" $model.source) -}}
source is {{ $model.source }}; give an absolute path, s3://BUCKET/PREFIX or OWNER/NAME@COMMIT, so that every pod gets the same weights (or @main to follow the branch)
{{- else if and $bucket (not $s3.endpoint) (ne $bucket (print $s3.bucket "-models")) -}}
source is {{ $model.source }}, but the bundled MinIO has its models under s3://{{ $s3.bucket }}-models/; upload it there, or set s3.endpoint
{{- else if eq $bucket $s3.bucket -}}
source is {{ $model.source }}, in the bucket of the KV cache; use another bucket, which workers can only read
{{- else if lt (int $model.scaling.max) (int $model.scaling.min) -}}
scaling.max is {{ $model.scaling.max }}; raise it to at least scaling.min, which is {{ $model.scaling.min }}
{{- else if and (include "segue.isZero" $model.rollout.maxSurge) (include "segue.isZero" $model.rollout.maxUnavailable) -}}
rollout.maxSurge and rollout.maxUnavailable are both 0, so no pod could be replaced; raise one of them
{{- else if and $model.args (not $runsVllm) -}}
args are vLLM's, but the engine is {{ $model.engine }}; use `settings` instead, or set stockVllm.image
{{- else if and (dig "stockVllm" "offloadGiB" 0 $model) (not $isStock) -}}
stockVllm.offloadGiB is set, but the chart starts no server; set stockVllm.image too, or offloadGiB to 0
{{- else if and (kindIs "slice" $model.args) (regexMatch "(?m)^--?[^=\\s]+ " (join "\n" $model.args)) -}}
an item of args {{ toJson $model.args }} has a flag and its value; write --flag=value, or two items, or all of args as one string
{{- else if and $knowsGpus (ne (int $model.gpus) $model.neededGpus) -}}
gpus is {{ $model.gpus }}, but the parallelism in args uses {{ $model.neededGpus }}; set `gpus: {{ $model.neededGpus }}`, or change --tensor-parallel-size
{{- else if and (eq $model.engine "remote") $model.gpus (not $isStock) -}}
gpus is {{ $model.gpus }}, but the remote engine's worker uses none; set `gpus: 0`
{{- else if and (eq $model.engine "vllm") (not $model.gpus) (not $model.image) -}}
gpus is 0, but the vLLM image needs a GPU; set `gpus`, or give your own `image`
{{- else if dig "limits" "nvidia.com/gpu" 0 $model.resources -}}
resources name nvidia.com/gpu; set `gpus` instead, which also selects the image and tolerates the nodes' taint
{{- else if and (not $isStock) (eq (eq $model.engine "remote") (empty $model.settings.engine_url)) -}}
`engine: remote` and settings.engine_url need each other; set both or neither
{{- else if and $model.chatTemplate $model.settings.chat_template -}}
chatTemplate and settings.chat_template both give a template; remove one of them
{{- else if and $model.chatTemplate (not (regexMatch "[{][{%]" $model.chatTemplate)) -}}
chatTemplate is {{ abbrev 80 $model.chatTemplate | quote }}, which is not Jinja; give the template's text, or pass its file with --set-file
{{- else if and (eq $model.spot "required") (not $model.mayUseSpot) -}}
spot is required, but spotNodeLabels is empty; add the label of your spot nodes
{{- end }}
{{- end }}

{{/* The names and labels of a model's objects. Takes the root context and the model's key. */}}
{{- define "segue.model.metadata" -}}
{{ include "segue.metadata" (list (index . 0) (print "segue-worker-" (index . 1))) }}
  app.kubernetes.io/name: segue-worker
  segue/model: {{ index . 1 | quote }}
{{- end }}

{{/* The variables that put vLLM's compiled kernels on the pod's disk. */}}
{{- define "segue.vllm.cacheVariables" -}}
VLLM_CACHE_ROOT: /data/vllm
TRITON_CACHE_DIR: /data/triton
FLASHINFER_WORKSPACE_BASE: /data/flashinfer
FLASHINFER_CUBIN_DIR: /data/flashinfer/cubins
{{- end }}

{{/* The chart's own part of a worker's pod (see segue.servicePod). Takes the root context and a model. */}}
{{- define "segue.worker.wiring" -}}
{{- $root := index . 0 }}
{{- $model := index . 1 }}
{{- $disk := $model.disk }}
{{- $storage := printf "%dGi" (add $disk.modelGiB $disk.ssdTierGiB) }}
{{- $claim := include "segue.claim" (dict "storage" $storage "storageClass" $disk.storageClass) }}
{{- $usesGpus := and $model.gpus (not $model.server) }}
{{- $words := list }}
{{- if $model.server }}
{{- else if kindIs "string" $model.args }}
{{- $words = list $model.args }}
{{- else }}
{{- range $model.args }}
{{- $words = append $words (include "segue.text" . | replace "'" "'\\''" | squote) }}
{{- end }}
{{- end -}}
image: {{ if eq $model.engine "vllm" }}worker-vllm{{ else if $usesGpus }}worker-cuda{{ else }}worker{{ end }}
serviceAccountName: segue-worker
# Unlike the other services, a worker exits within its shutdown_grace_s.
exitSeconds: 5
# The CUDA driver and some kernel libraries keep their caches in HOME, which is /tmp.
tmpSize: {{ if $usesGpus }}10Gi{{ else }}1Gi{{ end }}
settings:
  {{- include "segue.s3Settings" (list $root "worker") | nindent 2 }}
  catalog: segue-catalog:7000
  worker_id: {valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  advertise: $(POD_IP):7000
  peer_port: 7001
  # Kubernetes 1.35 and later copy this label from the node. On older versions the zone stays unset.
  zone: {valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
  model: {{ quote $model.source }}
  served_model_name: {{ quote $model.name }}
  engine: {{ $model.engine }}
  cache_dir: /data/models
  {{- if and (dig "limits" "ephemeral-storage" "" $model.resources) (not (or $disk.persistent $disk.storageClass $model.server)) }}
  # The kubelet enforces this by eviction, and the file system shows the whole node's disk.
  disk_limit_bytes: {valueFrom: {resourceFieldRef: {resource: limits.ephemeral-storage, divisor: "1"}}}
  {{- end }}
  {{- if $usesGpus }}
  device: cuda
  {{- end }}
  {{- if and (eq $model.engine "vllm") (eq (int $model.gpus) 1) }}
  # With several GPUs, vLLM limits each rank's threads itself.
  threads: {valueFrom: {resourceFieldRef: {resource: limits.cpu, divisor: "1"}}}
  {{- end }}
  {{- with $words }}
  vllm_args: {{ join " " . | quote }}
  {{- end }}
  {{- with $disk.ssdTierGiB }}
  chunk_dir: /data/chunks
  chunk_dir_cap: {{ . }}GiB
  chunk_dir_ephemeral: {{ not $disk.persistent }}
  {{- end }}
  {{- if $model.chatTemplate }}
  chat_template: /etc/segue/chat-template/chat_template.jinja
  {{- end }}
{{- with $model.chatTemplate }}
# The file comes from an annotation, so that it changes and rolls back with the pod.
podAnnotations:
  segue/chat-template: {{ toJson . }}
{{- end }}
env:
  POD_IP: {valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  HF_HOME: /data/huggingface
  HF_TOKEN: {valueFrom: {secretKeyRef: {name: segue-hub, key: token, optional: true}}}
  {{- if eq $model.engine "vllm" }}
  {{- include "segue.vllm.cacheVariables" . | nindent 2 }}
  {{- end }}
volumeMounts:
  - {name: data, mountPath: /data}
  {{- if $model.chatTemplate }}
  - {name: segue-chat-template, mountPath: /etc/segue/chat-template, readOnly: true}
  {{- end }}
  {{- if eq $model.engine "vllm" }}
  - {name: shm, mountPath: /dev/shm}
  {{- end }}
volumes:
  {{- if $model.chatTemplate }}
  - name: segue-chat-template
    downwardAPI:
      items:
        - {path: chat_template.jinja, fieldRef: {fieldPath: "metadata.annotations['segue/chat-template']"}}
  {{- end }}
  {{- if or (eq $model.engine "vllm") $model.server }}
  # Tensor parallel ranks communicate through shared memory, and a container gets only 64 MiB by default.
  - {name: shm, emptyDir: {medium: Memory, sizeLimit: {{ add 4 (dig "server" "offloadGiB" 0 $model) }}Gi}}
  {{- end }}
  {{- if $model.server }}
  - {name: vllm-tmp, emptyDir: {sizeLimit: 10Gi}}
  {{- end }}
  {{- if not (or $disk.persistent $disk.storageClass) }}
  # The pod requests this space below. A size limit would get it evicted for weights that exceed modelGiB.
  - {name: data, emptyDir: {}}
  {{- else if not $disk.persistent }}
  - name: data
    ephemeral:
      volumeClaimTemplate:
        spec: {{- nindent 10 $claim }}
  {{- end }}

# workers.yaml uses the remaining keys.
claim: {{- nindent 2 $claim }}
resources:
  limits: { {{- with $model.gpus }}nvidia.com/gpu: {{ . }}{{ end -}} }
  requests: { {{- if not (or $disk.persistent $disk.storageClass) }}ephemeral-storage: {{ $storage }}{{ end -}} }
tolerations:
  {{- include "segue.tolerations" (dict "own" $model.tolerations "seconds" 30) | mustFromJson | toYaml | nindent 2 }}
  {{- if $model.gpus }}
  - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
  {{- end }}
  {{- if ne $model.spot "never" }}
  {{- range $key, $_ := include "segue.spotNodeLabels" $root | mustFromJson }}
  - {key: {{ quote $key }}, operator: Exists, effect: NoSchedule}
  {{- end }}
  {{- end }}
{{- end }}
