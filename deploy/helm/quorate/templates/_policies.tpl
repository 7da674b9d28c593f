{{/* The policy file that the Job applies. It is empty if there is nothing to apply. */}}
{{- define "quorate.policyFile" -}}
{{- /* Pruning must keep the counters of a gateway that runs outside this release. */}}
{{- $prunes := and .Values.policies.prune (or .Values.policies.definitions .Values.policies.file) }}
{{- $text := print (toJson .Values.policies.definitions) .Values.policies.file }}
{{- $hasCounters := regexMatch "[\"']envoy/(second|minute|hour|day|week|month|year)[\"']" $text }}
{{- if or (and $prunes (not $hasCounters)) (and .Values.gateway.enabled (include "quorate.envoyConfigMap" .)) }}
{{- /* The Job runs at every upgrade, which must not change what a crash costs. */}}
{{- $counters := .Files.Get "files/envoy-policies.toml" }}
{{ ternary $counters (regexReplaceAll "(?m)^escrow = .*\n" $counters "") (.Values.gateway.envoy.escrow | default false) }}
{{- end }}
{{- range $name, $fields := .Values.policies.definitions }}
{{- if $fields }}
[[policy]]
name = {{ toJson $name }}
{{- /* JSON's strings, numbers and booleans are valid TOML. `toToml` would write integers as floats. */}}
{{- range $field, $value := $fields }}
{{ $field }} = {{ toJson $value }}
{{- end }}
{{ end }}
{{- end }}
{{- with .Values.policies.file }}
{{ include "quorate.text" . }}
{{- end }}
{{- end }}

{{/* The ConfigMap with the rules for Envoy. It is empty if there are none. */}}
{{- define "quorate.envoyConfigMap" -}}
{{- if .Values.gateway.envoy.configMap }}
{{- .Values.gateway.envoy.configMap }}
{{- else if .Values.gateway.envoy.config }}
{{- include "quorate.fullname" . }}-envoy
{{- end }}
{{- end }}

{{/* A file's text without its byte order mark, which is valid only at the start of a file. */}}
{{- define "quorate.text" -}}
{{ trimPrefix "\ufeff" . }}
{{- end }}
