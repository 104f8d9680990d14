{{/*
Stock vLLM as a sidecar of the remote engine's worker (docs/remote.md, "As a sidecar in Kubernetes").
Each template takes a map of `root`, the merged `model`, and the `command` that segue.vllm.command has read from its args.
*/}}

{{/* The first reason why the chart cannot make the sidecar, if any. */}}
{{- define "segue.stockVllm.problem" -}}
{{- $model := .model }}
{{- $command := .command }}
{{- $given := $command.given }}
{{- $source := splitn "@" 2 $model.source }}
{{- $named := get $given "--model" | default (join " " $command.positional) }}
{{- $isSource := hasPrefix "/" $model.source | ternary (contains (base $named | lower) (print $model.source " " $model.name | lower)) (eq (lower $named) (lower $source._0)) }}
{{- $refused := (.root.Files.Get "files/vllm-flags.json" | mustFromJson).refused }}
{{- $problems := list $command.problem }}
{{- /* These messages come first, because they quote no value, which may be a secret. */}}
{{- range $flag := $command.flags }}
  {{- if hasKey $refused $flag.name }}
    {{- $problems = append $problems (printf "remove %s from args; %s" $flag.name (get $refused $flag.name)) }}
  {{- end }}
{{- end }}
{{- if hasKey $command.env "VLLM_API_KEY" }}
  {{- $problems = append $problems (printf "remove VLLM_API_KEY from args; %s" (get $refused "--api-key")) }}
{{- end }}
{{- with include "segue.vllm.secret" $command }}
  {{- $problems = append $problems (printf "remove %s from args, which appear in the pod's manifest; put the hub's token into the Secret segue-hub, and any other secret into a Secret that a variable under `env` refers to" .) }}
{{- end }}
{{- range $flag := $command.flags }}
  {{- if has $flag.name (list "--host" "--port") }}{{ continue }}{{ end }}
  {{- range $flag.words }}
    {{- if has . $command.unexpanded }}
      {{- $problems = append $problems (printf "args have a variable in %s, which no shell expands; write out its value" $flag.name) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range $name, $value := omit $command.env "CUDA_VISIBLE_DEVICES" }}
  {{- if has (print $name "=" $value) $command.unexpanded }}
    {{- $problems = append $problems (printf "args have a variable in %s, which no shell expands; write out its value" $name) }}
  {{- end }}
{{- end }}
{{- if not (regexMatch "^/|^[^:]+@" $model.source) }}
  {{- $problems = append $problems (printf "source is %s, which stock vLLM cannot load; give OWNER/NAME@COMMIT, or a folder in one of the `volumes`" $model.source) }}
{{- end }}
{{- if gt (len $command.positional) 1 }}
  {{- $problems = append $problems (printf "args begin with %s; begin with `vllm serve MODEL`, the model or a flag" (first $command.positional)) }}
{{- else if and $command.program (not $named) }}
  {{- $problems = append $problems "args have a command without a model; put the model before the flags" }}
{{- else if and $named (not $isSource) }}
  {{- $problems = append $problems (printf "args have the model %s, but source is %s; give the same one, or remove it from args" $named $model.source) }}
{{- end }}
{{- if and $source._1 (ne (get $given "--revision" | default $source._1) $source._1) }}
  {{- $problems = append $problems (printf "args have --revision %s, but source has %s; keep only the one in source" (get $given "--revision") $source._1) }}
{{- end }}
{{- /* The server's image is read-only, so a download into a folder of another machine would crash it at every start. */}}
{{- $volumes := list "/data" "/tmp" }}
{{- range $model.volumeMounts }}{{ $volumes = append $volumes (trimSuffix "/" .mountPath | regexQuoteMeta) }}{{ end }}
{{- range $name, $folder := merge (pick $given "--download-dir") (pick $command.env "HF_HOME" "HF_HUB_CACHE") }}
  {{- if and (hasPrefix "/" $folder) (not (hasPrefix "/" $model.source)) (not (regexMatch (printf "^(%s)(/|$)" (join "|" $volumes)) $folder)) }}
    {{- $problems = append $problems (printf "%s is %s, which is in no volume; remove it from args, or add it to `volumes` and `volumeMounts`" $name $folder) }}
  {{- end }}
{{- end }}
{{- if and (hasKey $given "--tokenizer") (not $model.settings.tokenizer) }}
  {{- $problems = append $problems "args have --tokenizer, which the worker needs too; mount its tokenizer.json, and name that in settings.tokenizer" }}
{{- end }}
{{- if and $model.stockVllm.offloadGiB (or (hasKey $given "--kv-transfer-config") (hasKey $given "--kv-offloading-size")) }}
  {{- $problems = append $problems "stockVllm.offloadGiB and args both configure vLLM's offloading; remove one of them" }}
{{- end }}
{{- if and (not $model.gpus) (regexMatch "(^|/)vllm/vllm-openai[:@]" $model.stockVllm.image) }}
  {{- $problems = append $problems "gpus is 0, but vLLM's image needs a GPU; remove `gpus`, or give an image for CPUs" }}
{{- end }}
{{- if $model.settings.engine_url }}
  {{- $problems = append $problems "settings.engine_url names your own server, but stockVllm.image adds one; remove the first, or set the second to \"\"" }}
{{- end }}
{{- if $model.settings.standby_min_tokens }}
  {{- $problems = append $problems "standby copies need Segue's own KV cache, which stock vLLM lacks; set settings.standby_min_tokens to 0" }}
{{- end }}
{{- with compact $problems }}{{ first . }}{{ end }}
{{- end }}

{{/* The worker's settings, as JSON. It cannot see the server's flags, so it gets those that concern it. */}}
{{- define "segue.stockVllm.settings" -}}
{{- $model := .model }}
{{- $command := .command }}
{{- $given := $command.given }}
{{- $adopted := dict }}
{{- range list "default-chat-template-kwargs" "override-generation-config" "mm-processor-kwargs" }}
  {{- if hasKey $given (print "--" .) }}
    {{- $_ := set $adopted (replace "-" "_" .) (include "segue.vllm.object" (list $command (print "--" .))) }}
  {{- end }}
{{- end }}
{{- with get (.root.Files.Get "files/vllm-flags.json" | mustFromJson).callFormats (get $given "--tool-call-parser") }}
  {{- $_ := set $adopted "tool_call_parser" . }}
{{- end }}
{{- if hasKey $given "--enable-force-include-usage" }}
  {{- $_ := set $adopted "enable_force_include_usage" true }}
{{- end }}
{{- /* With one of these flags or variables, the server may store KV cache or log text. vLLM accepts the beginning of a flag. */}}
{{- $_ := set $adopted "engine_memory_only" true }}
{{- range $name := keys $given $command.env ($model.env | default dict) }}
  {{- range list "--kv-transfer-config" "--kv-offloading-backend" "--ec-transfer-config" "--kv-events-config" "--enable-log-requests" "--enable-log-outputs" "VLLM_DEBUG_LOG_API_SERVER_RESPONSE" }}
    {{- if hasPrefix $name . }}{{ $_ := unset $adopted "engine_memory_only" }}{{ end }}
  {{- end }}
{{- end }}
{{- $settings := deepCopy $model.settings }}
{{- range $name, $value := $adopted }}
  {{- if kindIs "invalid" (index $settings $name) }}{{ $_ := set $settings $name $value }}{{ end }}
{{- end }}

{{- with without (get $given "--served-model-name" | splitList " " | compact) $model.name }}
  {{- $_ := set $settings "aliases" (concat ($settings.aliases | default list) . | uniq) }}
{{- end }}
{{- /* vLLM's own default depends on the GPU, so both always get a number. A worker has at most 1,024 lanes. */}}
{{- $defaultLanes := get $given "--max-num-batched-tokens" | atoi | default 256 | min 256 }}
{{- $_ := set $settings "lanes" (get $given "--max-num-seqs" | atoi | default $settings.lanes | default $defaultLanes | min 1024) }}
{{- $_ = set $settings "engine_url" "http://127.0.0.1:8000" }}
{{- toJson $settings }}
{{- end }}

{{/* The arguments of `vllm serve`, as JSON. The model has the settings above. */}}
{{- define "segue.stockVllm.args" -}}
{{- $model := .model }}
{{- $given := .command.given }}
{{- $source := hasPrefix "/" $model.source | ternary (list $model.source) (splitList "@" $model.source) }}
{{- $grammars := include "segue.vllm.object" (list .command "--structured-outputs-config") | mustFromJson }}
{{- $grammars = merge (dict "backend" "guidance" "enable_in_reasoning" true) $grammars }}
{{- /* These replace the team's flags, whereas the team's replace the defaults. */}}
{{- $fixed := dict "--host" "127.0.0.1" "--port" 8000 "--served-model-name" $model.name "--structured-outputs-config" $grammars }}
{{- $_ := set $fixed "--revision" (rest $source | join "") }}
{{- $_ = set $fixed "--mm-processor-kwargs" $model.settings.mm_processor_kwargs }}
{{- $defaults := dict "--max-num-seqs" $model.settings.lanes "--shutdown-timeout" 5 }}
{{- with $model.stockVllm.offloadGiB }}
  {{- $rankBytes := div (mul . 1073741824) (include "segue.vllm.localRanks" $.command | atoi | max 1) }}
  {{- $tier := dict "spec_name" "TieringOffloadingSpec" "cpu_bytes_to_use" $rankBytes "offload_prompt_only" false }}
  {{- $_ = set $fixed "--kv-transfer-config" (dict "kv_connector" "OffloadingConnector" "kv_role" "kv_both" "kv_load_failure_policy" "recompute" "kv_connector_extra_config" $tier) }}
{{- end }}

{{- $args := list (first $source) }}
{{- range $name, $value := $fixed }}
  {{- if $value }}{{ $args = append $args (print $name "=" (include "segue.text" $value)) }}{{ end }}
{{- end }}
{{- range $name, $value := $defaults }}
  {{- if not (hasKey $given $name) }}{{ $args = append $args (print $name "=" $value) }}{{ end }}
{{- end }}
{{- range list "--enable-prompt-tokens-details" "--enable-scale-out" }}
  {{- if not (hasKey $given .) }}{{ $args = append $args . }}{{ end }}
{{- end }}
{{- /* The ingress applies the chat template. */}}
{{- $replaced := concat (list "--model" "--chat-template") (keys $fixed) }}
{{- range .command.flags }}
  {{- if not (has .name $replaced) }}{{ $args = concat $args .words }}{{ end }}
{{- end }}
{{- toJson $args }}
{{- end }}

{{/* The GiB of the server's RAM tier, whether `offloadGiB` or the team's own flags ask for it. */}}
{{- define "segue.stockVllm.offloadGiB" -}}
{{- /* That need not be JSON, because vLLM also takes a size such as 80g. */}}
{{- $size := regexFind `cpu_bytes_to_use["=: ]+[0-9.e+]+[KMGTkmgt]?` (join " " .command.words) | regexFind "[0-9].*" | upper }}
{{- $unitsPerGiB := get (dict "" 1073741824 "K" 1048576 "M" 1024 "G" 1 "T" 0.0009765625) (regexFind "[KMGT]" $size) }}
{{- $rankGiB := divf (regexFind "[0-9.E+]+" $size | float64) $unitsPerGiB }}
{{- $rankGiB = get .command.given "--kv-offloading-size" | default $rankGiB }}
{{- .model.stockVllm.offloadGiB | default (mulf $rankGiB (include "segue.vllm.localRanks" .command | atoi) | ceil) | int }}
{{- end }}

{{/*
What the sidecar changes in a model, as JSON: the worker's settings and chat template, and under `server`, the parts of
segue.stockVllm.containers.
*/}}
{{- define "segue.stockVllm.model" -}}
{{- $model := deepCopy .model }}
{{- $_ := set $model "settings" (include "segue.stockVllm.settings" . | mustFromJson) }}
{{- $server := dict "offloadGiB" (include "segue.stockVllm.offloadGiB" . | atoi) }}
{{- $_ = set $server "args" (include "segue.stockVllm.args" (dict "model" $model "command" .command) | mustFromJson) }}
{{- $_ = set $server "ranks" (include "segue.vllm.localRanks" .command | atoi | max 1) }}
{{- /* The device plugin chooses the GPUs. */}}
{{- $_ = set $server "env" (omit .command.env "CUDA_VISIBLE_DEVICES") }}
{{- /* The worker downloads the tokenizer from the same hub. */}}
{{- $_ = set $model "env" (merge (pick .command.env "HF_ENDPOINT") ($model.env | default dict)) }}
{{- $template := get .command.given "--chat-template" }}
{{- if or $model.chatTemplate $model.settings.chat_template }}
{{- else if regexMatch "[{][{%]" $template }}
  {{- $_ = set $model "chatTemplate" $template }}
{{- else if $template }}
  {{- $_ = set $server "chatTemplateFile" $template }}
  {{- $_ = set $model.settings "chat_template" (print "/data/chat_template" (ext $template)) }}
{{- end }}
{{- $_ = set $model "server" $server }}
{{- $_ = set $model.disk "ssdTierGiB" 0 }}
{{- toJson $model }}
{{- end }}

{{/* The init containers, as YAML. Takes the root context, the model and the worker's wiring. */}}
{{- define "segue.stockVllm.containers" -}}
{{- $model := index . 1 }}
{{- $server := $model.server }}
{{- $env := merge (deepCopy (index . 2).env) (include "segue.vllm.cacheVariables" . | fromYaml) }}
{{- /* Some libraries look up the user name, and the pod's uid has no passwd entry. */}}
{{- $env = merge $env (dict "HOME" "/data/home" "LOGNAME" "vllm" "VLLM_HOST_IP" "127.0.0.1" "VLLM_NO_USAGE_STATS" "1") }}
{{- range $layer := list $model.env $server.env }}
  {{- range $name, $value := $layer }}
    {{- if not (hasPrefix "SEGUE_" $name) }}{{ $_ := set $env $name $value }}{{ end }}
  {{- end }}
{{- end }}
{{- $resources := deepCopy $model.resources }}
{{- range $bound := values $resources }}
  {{- if and $server.offloadGiB $bound.memory }}
    {{- $bytes := add (include "segue.bytes" $bound.memory) (mul $server.offloadGiB 1073741824) }}
    {{- $_ := set $bound "memory" (printf "%dMi" (div $bytes 1048576)) }}
  {{- end }}
{{- end }}
{{- $mounts := append ($model.volumeMounts | default list) (dict "name" "data" "mountPath" "/data") }}
{{- /* images.pullPolicy may be Never, which concerns only Segue's own images. */}}
{{- $defaults := omit (include "segue.containerDefaults" (index . 0) | fromYaml) "imagePullPolicy" }}
{{- with $server.chatTemplateFile }}
# The file may exist only in vLLM's image, as examples/NAME.jinja does.
- name: chat-template
  image: {{ quote $model.stockVllm.image }}
  command: {{ list "sh" "-c" `cat -- "$0" > "$1"` . $model.settings.chat_template | toJson }}
  {{- toYaml $defaults | nindent 2 }}
  resources: {{ toJson $model.stockVllm.workerResources }}
  volumeMounts: {{ toJson $mounts }}
{{- end }}
- name: vllm
  # This makes it a sidecar, which Kubernetes stops only after the worker has drained.
  restartPolicy: Always
  image: {{ quote $model.stockVllm.image }}
  # A killed server leaves its RAM tier and the probe's file in /dev/shm, which outlives the container.
  command: [sh, -c, 'rm -f /dev/shm/vllm_offload_* /dev/shm/segue_loaded; exec vllm serve "$@"', vllm]
  args:
    {{- /* Kubernetes would expand $(NAME). */}}
    {{- range $server.args }}
    - {{ replace "$" "$$" . | toJson }}
    {{- end }}
  {{- toYaml $defaults | nindent 2 }}
  env: {{- include "segue.env" $env | trim | nindent 4 }}
  resources: {{ toJson $resources }}
  # The kubelet cannot reach the pod's loopback address. A startup probe would keep the worker from starting.
  # The limit is ten minutes, or twice the time that a starting worker allows for each test prompt.
  livenessProbe:
    exec:
      command: {{ list "python3" "-I" "-S" "-c" ((index . 0).Files.Get "files/vllm_probe.py") "/dev/shm/segue_loaded" "8000" "9100" (replace "$" "$$" $model.name) (toString $server.ranks) | toJson }}
    periodSeconds: 60
    timeoutSeconds: 60
    failureThreshold: {{ divf ($model.settings.engine_timeout_s | default 0) 30 | ceil | max 10 }}
    terminationGracePeriodSeconds: 30
  volumeMounts: {{ concat $mounts (list (dict "name" "shm" "mountPath" "/dev/shm") (dict "name" "vllm-tmp" "mountPath" "/tmp")) | toJson }}
{{- end }}
