{{/*
The pod template of one of the four services. Its settings are variables in the template itself, so a change restarts
exactly the pods that it affects, and a rollback restores it. Takes a map:

  root       The root context.
  service    ingress, router, worker or catalog.
  selector   The labels that select these pods.
  placement  As for segue.podDefaults.
  values     The user's values for the service or model.
  wiring     The chart's own part: settings, env, volumes, volumeMounts and podAnnotations, which `values` extend,
             and optionally image, port, serviceAccountName, tmpSize, preStopSeconds and exitSeconds.
*/}}
{{- define "segue.servicePod" -}}
{{- $port := .wiring.port | default (dict "name" "grpc" "number" 7000) }}
{{- $settings := dict "listen" (printf "0.0.0.0:%v" $port.number) "metrics_listen" "0.0.0.0:9100" "tls_cert_file" "/etc/segue/tls/tls.crt" "tls_key_file" "/etc/segue/tls/tls.key" "tls_ca_file" "/etc/segue/tls/ca.crt" }}
{{- $env := .wiring.env | default dict }}
{{- range $layer := list $settings .wiring.settings .root.Values.settings .values.settings }}
{{- range $name, $value := $layer }}
{{- /* Any other map is a reference, such as one to a Secret. */}}
{{- if eq $name "default_chat_template_kwargs" "override_generation_config" "mm_processor_kwargs" }}{{ $value = include "segue.text" $value }}{{ end }}
{{- $_ := set $env (printf "SEGUE_%s_%s" $.service $name | upper) $value }}
{{- end }}
{{- end }}
{{- range $name, $value := .values.env }}
{{- if regexMatch "^SEGUE_.*SHUTDOWN_(GRACE|DELAY)_S$" $name }}
{{- fail (printf "env has %s, from which the pod's grace period cannot follow; set it under `settings`" $name) }}
{{- end }}
{{- $_ := set $env $name $value }}
{{- end }}
{{- $shutdown := addf (dig "settings" "shutdown_delay_s" 0 .values) (dig "settings" "shutdown_grace_s" 30 .values) -}}
metadata:
  labels:
    {{- merge (dict "app.kubernetes.io/part-of" "segue") .selector (.values.podLabels | default dict) | toYaml | nindent 4 }}
  annotations:
    {{- merge dict (.values.podAnnotations | default dict) (.wiring.podAnnotations | default dict) (dict "prometheus.io/scrape" "true" "prometheus.io/port" "9100") | toYaml | nindent 4 }}
spec:
  {{- include "segue.podDefaults" (list .root .placement) | nindent 2 }}
  automountServiceAccountToken: false
  {{- with .wiring.serviceAccountName }}
  serviceAccountName: {{ . }}
  {{- end }}
  # Any preStop hook, shutdown_delay_s, shutdown_grace_s, and time to exit.
  terminationGracePeriodSeconds: {{ add (.wiring.preStopSeconds | default 0) (ceil $shutdown) (.wiring.exitSeconds | default 40) }}
  topologySpreadConstraints:
    {{- include "segue.spread" (list .selector "kubernetes.io/hostname" (.values.maxSkew | default 1)) | nindent 4 }}
    {{- /*
    The scheduler spreads only over nodes that have every constraint's label, so other pods get no rule for zones.
    With a maxSkew of 1, its plugin PodTopologySpread would score an empty zone as high as NodeAffinity scores a spot
    node, and an on-demand node in that zone could win. With 2, the preference for spot nodes always weighs more.
    */}}
    {{- if .values.mayUseSpot }}
    {{- include "segue.spread" (list .selector "topology.kubernetes.io/zone" 2) | nindent 4 }}
    {{- end }}
  {{- with .values.initContainers }}
  initContainers:
    {{- range . }}
    {{- merge (deepCopy .) (dict "terminationMessagePolicy" "FallbackToLogsOnError") | list | toYaml | nindent 4 }}
    {{- end }}
  {{- end }}
  containers:
    - name: {{ .service }}
      image: {{ .values.image | default (include "segue.image" (list .root (.wiring.image | default .service))) }}
      {{- include "segue.containerDefaults" .root | nindent 6 }}
      ports:
        - {name: {{ $port.name }}, containerPort: {{ $port.number }}}
        - {name: metrics, containerPort: 9100}
        {{- with .wiring.settings.peer_port }}
        - {name: peer, containerPort: {{ . }}}
        {{- end }}
      env: {{- include "segue.env" $env | trim | nindent 8 }}
      resources: {{- toYaml .values.resources | nindent 8 }}
      {{- with .wiring.preStopSeconds }}
      lifecycle:
        preStop:
          sleep: {seconds: {{ . }}}
      {{- end }}
      # /healthz checks only that the event loop responds, so neither a missing dependency nor a long download gets
      # the pod restarted. The probes use HTTP because gRPC probes cannot use TLS.
      # A frozen process cannot drain, so its restart does not wait for the pod's grace period.
      startupProbe:
        httpGet: {path: /healthz, port: metrics}
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: 150
        terminationGracePeriodSeconds: 30
      livenessProbe:
        httpGet: {path: /healthz, port: metrics}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: {{ eq .service "worker" | ternary 12 6 }}
        terminationGracePeriodSeconds: 30
      readinessProbe:
        httpGet: {path: /readyz, port: metrics}
        periodSeconds: 5
        timeoutSeconds: 3
        failureThreshold: 2
      volumeMounts:
        - {name: tls, mountPath: /etc/segue/tls, readOnly: true}
        - {name: tmp, mountPath: /tmp}
        {{- with concat (.wiring.volumeMounts | default list) (.values.volumeMounts | default list) }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - name: tls
      secret: {secretName: segue-{{ .service }}-tls, defaultMode: 0440}
    - name: tmp
      emptyDir: {sizeLimit: {{ .wiring.tmpSize | default "64Mi" }}}
    {{- with concat (.wiring.volumes | default list) (.values.volumes | default list) }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}

{{/* A container's `env`. Takes a map. References come first, because $(NAME) expands only an earlier variable. */}}
{{- define "segue.env" -}}
{{- range $name, $value := . }}
{{- if kindIs "map" $value }}
- name: {{ $name }}
  {{- toYaml $value | nindent 2 }}
{{- end }}
{{- end }}
{{- range $name, $value := . }}
{{- if not (kindIs "map" $value) }}
- {name: {{ $name }}, value: {{ include "segue.text" $value | quote }}}
{{- end }}
{{- end }}
{{- end }}

{{/*
A soft topology spread constraint. Takes the pods' labels, the nodes' label and maxSkew.
It counts only the pod's own revision. Otherwise a rollout would avoid the nodes of old pods, which then leave.
*/}}
{{- define "segue.spread" -}}
- topologyKey: {{ index . 1 }}
  maxSkew: {{ index . 2 }}
  whenUnsatisfiable: ScheduleAnyway
  matchLabelKeys: [pod-template-hash]
  labelSelector:
    matchLabels: {{- index . 0 | toYaml | nindent 6 }}
{{- end }}

{{/*
The user's tolerations, and a time limit for each taint of a lost node that they do not cover. Without one, Kubernetes
replaces the node's pods only after five minutes. Takes a map of `own` and `seconds`, and returns a JSON list.
*/}}
{{- define "segue.tolerations" -}}
{{- $own := .own | default list }}
{{- $seconds := .seconds }}
{{- $tolerations := $own }}
{{- range $taint := list "node.kubernetes.io/unreachable" "node.kubernetes.io/not-ready" }}
  {{- $covered := false }}
  {{- range $own }}
    {{- /* An empty key or effect matches every taint. */}}
    {{- if and (eq (.key | default $taint) $taint) (eq (.effect | default "NoExecute") "NoExecute") }}
      {{- $covered = true }}
    {{- end }}
  {{- end }}
  {{- if not $covered }}
    {{- $tolerations = append $tolerations (dict "key" $taint "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" $seconds) }}
  {{- end }}
{{- end }}
{{- toJson $tolerations }}
{{- end }}

{{/* The fields of every container. Takes the root context. */}}
{{- define "segue.containerDefaults" -}}
imagePullPolicy: {{ .Values.images.pullPolicy }}
{{- /* After a failure, `kubectl describe pod` shows the end of the log. */}}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The fields of every pod. Takes the root context, and either `placement` or a model's values. */}}
{{- define "segue.podDefaults" -}}
{{- $values := (index . 0).Values }}
{{- $placement := index . 1 }}
{{- $fields := pick $placement "nodeSelector" "tolerations" "priorityClassName" "runtimeClassName" }}
{{- $_ := set $fields "affinity" (include "segue.affinity" . | fromYaml) }}
{{- $_ = set $fields "imagePullSecrets" $values.images.pullSecrets -}}
# Service links would inject SEGUE_* variables that look like settings.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- range $name, $id := $values.podSecurityContext }}
  {{- if not (kindIs "invalid" $id) }}
  {{ $name }}: {{ int64 $id }}
  {{- end }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- range $name, $value := $fields }}
{{- if $value }}
{{ dict $name $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The user's affinity, combined with the rule for spot nodes. Takes the same arguments as segue.podDefaults.
A node must match all expressions of any one term, so each of the user's terms is repeated for each of the rule's.
*/}}
{{- define "segue.affinity" -}}
{{- $placement := index . 1 }}
{{- $spot := $placement.spot | default "never" }}
{{- $affinity := deepCopy ($placement.affinity | default dict) }}
{{- with include "segue.spotNodeLabels" (index . 0) | mustFromJson }}
  {{- $expressions := list }}
  {{- range $key, $value := . }}
    {{- $expressions = append $expressions (dict "key" $key "operator" (eq $spot "never" | ternary "NotIn" "In") "values" (list $value)) }}
  {{- end }}
  {{- $node := $affinity.nodeAffinity | default dict }}
  {{- if eq $spot "preferred" }}
    {{- $terms := $node.preferredDuringSchedulingIgnoredDuringExecution | default list }}
    {{- range $expressions }}
      {{- $terms = append $terms (dict "weight" 100 "preference" (dict "matchExpressions" (list .))) }}
    {{- end }}
    {{- $_ := set $node "preferredDuringSchedulingIgnoredDuringExecution" $terms }}
  {{- else }}
    {{- $terms := list }}
    {{- range $own := dig "requiredDuringSchedulingIgnoredDuringExecution" "nodeSelectorTerms" (list dict) $node }}
      {{- range eq $spot "never" | ternary (list $expressions) (chunk 1 $expressions) }}
        {{- $terms = append $terms (set (deepCopy $own) "matchExpressions" (concat ($own.matchExpressions | default list) .)) }}
      {{- end }}
    {{- end }}
    {{- $_ := set $node "requiredDuringSchedulingIgnoredDuringExecution" (dict "nodeSelectorTerms" $terms) }}
  {{- end }}
  {{- $_ := set $affinity "nodeAffinity" $node }}
{{- end }}
{{- toYaml $affinity }}
{{- end }}
