{{/*
Read a model's `args`, which may be a pasted `vllm serve` command. The vLLM engine's worker reads them itself
(engines/vllm/command_line.py), but stock vLLM's flags and the number of GPUs are needed before any pod starts.
*/}}

{{/*
Split `args` as a shell would, without its comments and redirections, up to the first `|`, `;` or `&`. Returns JSON:

  words       The words without their quotes.
  unexpanded  The words in which a shell would have expanded a variable or a command.
  problem     Why the words are not the whole command, if so.
*/}}
{{- define "segue.vllm.words" -}}
{{- $result := dict "words" list "unexpanded" list "problem" "" }}
{{- /* A backslash before a space joins `my\ folder`. Any other is a continuation in lines that YAML has folded. */}}
{{- $plain := `[^\s'"\\|&;<>]+(?:\\ [\w./][^\s'"\\|&;<>]*)*` }}
{{- $piece := printf `(?s:'[^']*'|"(?:\\.|[^"\\])*"|\\\S|%s)` $plain }}
{{- $dropped := printf `\s+|\\\s|\\$|#.*|(?:\d?>[>&|]?|&>>?)[ \t]*%s+` $piece }}
{{- $tokens := list }}
{{- if kindIs "string" . }}
  {{- $tokens = regexFindAll (printf `%s|%s+|.` $dropped $piece) . -1 }}
{{- else }}
  {{- range . }}{{ $_ := set $result "words" (append $result.words (include "segue.text" .)) }}{{ end }}
{{- end }}
{{- $operator := "" }}
{{- range $token := $tokens }}
  {{- if regexMatch (printf `^(?:%s)$` $dropped) $token }}
  {{- else if has $token (list "|" "&" ";") }}
    {{- $operator = $token }}
  {{- else if has $token (list "<" ">" "'" `"`) }}
    {{- $_ := set $result "problem" (printf "args have a stray %s; close each quotation, and replace each placeholder" $token) }}
  {{- else if not $operator }}
    {{- $word := "" }}
    {{- $expandable := "" }}
    {{- range regexFindAll $piece $token -1 }}
      {{- if hasPrefix "'" . }}
        {{- $word = print $word (trimAll "'" .) }}
      {{- else if hasPrefix `\` . }}
        {{- $word = print $word (trimPrefix `\` .) }}
      {{- else if not (hasPrefix `"` .) }}
        {{- $word = print $word (replace `\ ` " " .) }}
        {{- $expandable = print $expandable . }}
      {{- else }}
        {{- $word = print $word (regexReplaceAll "\\\\([$`\"\\\\])|\\\\\n|\"" . "${1}") }}
        {{- $expandable = print $expandable (regexReplaceAll `\\.` . "") }}
      {{- end }}
    {{- end }}
    {{- $_ := set $result "words" (append $result.words $word) }}
    {{- if regexMatch "[$][\\w{(@*]|`" $expandable }}{{ $_ = set $result "unexpanded" (append $result.unexpanded $word) }}{{ end }}
  {{- else if regexMatch "^(serve$|-[-a-zA-Z][a-zA-Z])" $token }}
    {{- $_ := set $result "problem" (printf "args continue after the shell's operator %s; give only the `vllm serve` command" $operator) }}
  {{- end }}
{{- end }}
{{- if and (eq (len $result.words) 3) (regexMatch `^(\S*/)?(ba)?sh -\w*c ` (join " " $result.words)) }}
  {{- include "segue.vllm.words" (last $result.words) }}
{{- else }}
  {{- toJson $result }}
{{- end }}
{{- end }}

{{/*
Group the words of `args`. Returns JSON with the keys of segue.vllm.words, and these, here for
`A=1 vllm serve org/model -tp 2 --hf_overrides.a=1`:

  env         {"A": "1"}
  program     "vllm serve "
  positional  ["org/model"]
  flags       [{"name": "--tensor-parallel-size", "key": "", "values": ["2"], "words": ["-tp", "2"]},
               {"name": "--hf-overrides", "key": "a", "values": ["1"], "words": ["--hf_overrides.a=1"]}]
  given       {"--tensor-parallel-size": "2", "--hf-overrides": "1"}, with the last value of each flag
*/}}
{{- define "segue.vllm.command" -}}
{{- $command := include "segue.vllm.words" . | mustFromJson }}
{{- $shortNames := dict "-tp" "--tensor-parallel-size" "-pp" "--pipeline-parallel-size" "-dp" "--data-parallel-size" "-dpl" "--data-parallel-size-local" "-dpn" "--data-parallel-rank" "-dpe" "--data-parallel-external-lb" "-pcp" "--prefill-context-parallel-size" "-n" "--nnodes" }}
{{- $words := $command.words }}
{{- $env := dict }}
{{- range $command.words }}
  {{- if not (regexMatch `^\w+=` .) }}{{ break }}{{ end }}
  {{- $parts := splitn "=" 2 . }}
  {{- $_ := set $env $parts._0 $parts._1 }}
  {{- $words = rest $words }}
{{- end }}
{{- $program := regexFind `^(exec )?((\S*/)?vllm |(\S*/)?python[\d.]*( -u)? -m vllm\.entrypoints\.[\w.]+ )?(serve )?` (print (join " " $words) " ") }}
{{- range regexFindAll `\S+` $program -1 }}{{ $words = rest $words }}{{ end }}

{{- $positional := list }}
{{- $flags := list }}
{{- range $word := $words }}
  {{- if regexMatch `^--?[a-zA-Z][^\s=]*(=|$)` $word }}
    {{- $parts := splitn "=" 2 $word }}
    {{- $path := splitn "." 2 $parts._0 }}
    {{- $name := replace "_" "-" $path._0 }}
    {{- $name = get $shortNames $name | default $name }}
    {{- /* vLLM accepts the beginning of a name, and --tensor-parallel is common. */}}
    {{- range list "--tensor-parallel-size" "--pipeline-parallel-size" "--max-num-seqs" }}
      {{- if and (hasPrefix $name .) (ge (len $name) 6) }}{{ $name = . }}{{ end }}
    {{- end }}
    {{- $values := contains "=" $word | ternary (list $parts._1) list }}
    {{- $flags = append $flags (dict "name" $name "key" (default "" $path._1) "values" $values "words" (list $word)) }}
  {{- else if $flags }}
    {{- $flag := last $flags }}
    {{- $_ := set $flag "values" (append $flag.values $word) }}
    {{- $_ = set $flag "words" (append $flag.words $word) }}
  {{- else }}
    {{- $positional = append $positional $word }}
  {{- end }}
{{- end }}
{{- $given := dict }}
{{- range $flags }}{{ $_ := set $given .name (join " " .values) }}{{ end }}
{{- merge (dict "env" $env "program" $program "positional" $positional "flags" $flags "given" $given) $command | toJson }}
{{- end }}

{{/* The JSON object that a flag has as its value, or spells as --flag.a.b=1. Takes a command and the flag's name. */}}
{{- define "segue.vllm.object" -}}
{{- $object := dict }}
{{- range $flag := (index . 0).flags }}
  {{- if eq $flag.name (index $ 1) }}
    {{- $text := join " " $flag.values }}
    {{- $value := dig "value" $text (printf `{"value": %s}` $text | fromJson) }}
    {{- range splitList "." $flag.key | compact | reverse }}{{ $value = dict . $value }}{{ end }}
    {{- if not (kindIs "map" $value) }}
      {{- fail (printf "args have %s %s; give it a JSON object in single quotes" $flag.name $text) }}
    {{- end }}
    {{- $object = mergeOverwrite $object $value }}
  {{- end }}
{{- end }}
{{- toJson $object }}
{{- end }}

{{/*
The name of a command's first secret, if any. Takes the command. A secret is a URL's login, or the value of a variable,
flag or JSON field whose name ends in a word such as "token". A switch, a number and a special token are not:

  secret      HF_TOKEN=a   --a.secret_key b   {"apiKey": "c"}   HTTPS_PROXY=http://d:e@proxy
  no secret   HF_HUB_DISABLE_IMPLICIT_TOKEN=1   {"eos_token": "</s>"}   --max-num-batched-tokens 8
*/}}
{{- define "segue.vllm.secret" -}}
{{- $texts := .positional }}
{{- range $name, $value := .env }}{{ $texts = append $texts (print $name "=" $value) }}{{ end }}
{{- range .flags }}
  {{- $name := list .name .key | compact | join "." }}
  {{- range $index, $value := .values }}
    {{- if $index }}
      {{- $texts = append $texts $value }}
    {{- else if ne $name "--chat-template" }}{{- /* Jinja has names such as `key`. */}}
      {{- $texts = append $texts (print $name "=" $value) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $secretName := `(?i)(key|token|secret|password|authorization)(=|"\s*:)` }}
{{- $found := list }}
{{- range $text := $texts }}
  {{- $rest := regexReplaceAll (print $secretName `\s*("?[<\[]|""|$|(\d{1,6}|true|false|null)\s*([,}]|$))`) $text " " }}
  {{- $found = append $found (regexFind (print `[\w.-]*` $secretName) $rest | regexFind `[\w.-]+`) }}
  {{- if regexMatch `://[^\s/"]*@|://[^\s/:"]*:[^\s"]*@` $text }}{{ $found = append $found "the login in a URL" }}{{ end }}
{{- end }}
{{- with compact $found }}{{ first . }}{{ end }}
{{- end }}

{{/* The data-parallel ranks that a command runs in its own pod, as written. Takes the command. */}}
{{- define "segue.vllm.localRanks" -}}
{{- if or (hasKey .given "--data-parallel-rank") (hasKey .given "--data-parallel-external-lb") -}}
1
{{- else -}}
{{ get .given "--data-parallel-size-local" | default (get .given "--data-parallel-size") | default "1" }}
{{- end }}
{{- end }}

{{/* The GPUs that a command uses in its own pod, or nothing if its words do not tell. Takes the command. */}}
{{- define "segue.vllm.gpus" -}}
{{- $sizes := list (include "segue.vllm.localRanks" .) }}
{{- range list "--tensor-parallel-size" "--pipeline-parallel-size" "--prefill-context-parallel-size" }}
  {{- $sizes = append $sizes (get $.given . | default "1") }}
{{- end }}
{{- $spansNodes := ne (get .given "--nnodes" | default "1") "1" }}
{{- $isReadable := and (regexMatch "^[0-9 ]+$" (join " " $sizes)) (not .problem) (not (hasKey .given "--config")) }}
{{- if and $isReadable (not $spansNodes) }}
  {{- $gpus := 1 }}
  {{- range $sizes }}{{ $gpus = mul $gpus (atoi .) }}{{ end }}
  {{- $gpus }}
{{- end }}
{{- end }}
