{{/* What the gateway serves to other pods. Each template takes the root context, unless it says otherwise. */}}

{{/* The names in gateway.extraEnv, as a JSON list. */}}
{{- define "quorate.gateway.variables" -}}
{{- $names := list }}
{{- range .Values.gateway.extraEnv }}
{{- $names = append $names .name }}
{{- end }}
{{- toJson $names }}
{{- end }}

{{/* Not empty if /v1 is open: to callers with TLS and a token, or to all. */}}
{{- define "quorate.gateway.servesApi" -}}
{{- if or .Values.gateway.insecure (and (include "quorate.tls.listenerSecret" .) (ne .Values.tls.mode "disabled")) }}true{{ end }}
{{- end }}

{{/* Fails if the gateway would not start, or would refuse every caller. */}}
{{- define "quorate.gateway.validate" -}}
{{- $gateway := .Values.gateway }}
{{- $variables := include "quorate.gateway.variables" . | fromJsonArray }}
{{- if has "QUORATE_GATEWAY_INSECURE" $variables }}
  {{- fail "set gateway.insecure instead of QUORATE_GATEWAY_INSECURE in gateway.extraEnv" }}
{{- end }}
{{- $hasRules := or (include "quorate.envoyConfigMap" .) $gateway.forwardAuthRules (has "CONFIG_TYPE" $variables) }}
{{- if not (or $hasRules (include "quorate.gateway.servesApi" .)) }}
  {{- fail "the gateway would refuse every caller: it has no rules for a proxy, and its HTTP API needs TLS and tokens. Keep tls.mode and gateway.tls.enabled on, set gateway.enabled=false, or set gateway.insecure=true to serve other pods without that protection" }}
{{- end }}
{{- range $file, $rules := $gateway.envoy.config }}
  {{- /* The gateway has the last word on a text that Helm cannot parse. */}}
  {{- $rules = kindIs "string" $rules | ternary (toString $rules | fromYaml) $rules }}
  {{- $allowsKeyFrom := or $gateway.insecure $gateway.tls.clientCaSecret }}
  {{- include "quorate.gateway.validateRules" (list $file $allowsKeyFrom (has "QUORATE_GATEWAY_PAST_USE" $variables) $rules) }}
{{- end }}
{{- end }}

{{/* Checks a tree of Envoy's rules. Takes the file's name, whether key_from is allowed, whether costs have a default meaning, and the tree. */}}
{{- define "quorate.gateway.validateRules" -}}
{{- $rule := last . }}
{{- if kindIs "map" $rule }}
  {{- $limit := $rule.rate_limit }}
  {{- if kindIs "map" $limit }}
    {{- if and $limit.key_from (not (index . 1)) }}
      {{- fail (printf "%s: the rule for %v has key_from, so any pod that reaches the gateway could spend a customer's quota; set gateway.tls.clientCaSecret, or accept that with gateway.insecure=true" (first .) $rule.key) }}
    {{- end }}
    {{- if and $limit.policy (kindIs "invalid" $limit.past_use) (not $limit.reserve) (not (index . 2)) }}
      {{- fail (printf "%s: the rule for %v names a policy, so it must say what a cost means; add `past_use: false` for prices, `past_use: true` for reports, or `reserve`" (first .) $rule.key) }}
    {{- end }}
  {{- end }}
  {{- if kindIs "slice" $rule.descriptors }}
    {{- range $rule.descriptors }}
      {{- include "quorate.gateway.validateRules" (append (initial $) .) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
