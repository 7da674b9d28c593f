{{- /* Refuses the combinations of values that the schema cannot describe well. It renders nothing. */}}
{{- $gateway := .Values.gateway }}
{{- if regexMatch `^v?0\.[0-7]([^0-9]|$)` (.Values.image.tag | default "") }}
{{- fail (printf "image.tag=%s lacks the commands that this chart runs; use 0.8.0 or newer, or return to that release with `helm rollback`" .Values.image.tag) }}
{{- end }}
{{- /* `--reuse-values` brings the defaults of chart 0.7.0 along, so the schema has to accept these two. */}}
{{- if or .Values.node.forceShrink (not (dig "checkRollback" true .Values.node)) }}
{{- fail "node.forceShrink and node.checkRollback are gone, because a lower replicaCount now removes the nodes safely; delete them from your values, or pass --set node.forceShrink=false,node.checkRollback=true" }}
{{- end }}
{{- if lt (int .Values.replicaCount) (int .Values.cluster.initialMembers) }}
{{- fail "replicaCount is below cluster.initialMembers, so the cluster could not form; for a new, smaller cluster, lower both" }}
{{- end }}
{{- if and (eq (int .Values.cluster.replicas) 5) (lt (int .Values.cluster.initialMembers) 5) }}
{{- fail "five replicas need five initial members; raise cluster.initialMembers and replicaCount" }}
{{- end }}
{{- if and .Values.policies.prune (not .Values.policies.confirm) }}
{{- fail "policies.prune removes policies and their charges; also set policies.confirm" }}
{{- end }}
{{- $file := include "quorate.text" (.Values.policies.file | default "") | trim }}
{{- /* A policy file has a field or a comment. */}}
{{- if and $file (not (regexMatch "[=#]" $file)) }}
{{- fail "policies.file takes the contents of a policy file, not its path; use --set-file policies.file=PATH" }}
{{- end }}
{{- range $name, $fields := .Values.policies.definitions }}
{{- if and $fields (regexMatch (printf `(?m)^\s*name\s*=\s*["']%s["']` (regexQuoteMeta $name)) $file) }}
{{- fail (printf "policy %s is in both policies.definitions and policies.file; remove one" $name) }}
{{- end }}
{{- end }}
{{- if $gateway.enabled }}
{{- if and $gateway.envoy.config $gateway.envoy.configMap }}
{{- fail "set either gateway.envoy.config or gateway.envoy.configMap" }}
{{- end }}
{{- if and $gateway.tokenSecret (eq .Values.tls.mode "disabled") }}
{{- fail "gateway.tokenSecret has no effect, because tls.mode is disabled; remove it" }}
{{- end }}
{{- if and $gateway.tls.clientCaSecret (not (include "quorate.tls.listenerSecret" .)) }}
{{- fail "gateway.tls.clientCaSecret needs TLS on the gateway; enable gateway.tls, and give it a certificate" }}
{{- end }}
{{- $issuesCertificate := and (has .Values.tls.mode (list "generated" "certManager")) (not $gateway.tokenSecret) }}
{{- if and $issuesCertificate $gateway.forwardAuthRules (not (without $gateway.allowedPolicies "envoy/*")) }}
{{- fail "the gateway may not charge the policies of gateway.forwardAuthRules; add them to gateway.allowedPolicies" }}
{{- end }}
{{- include "quorate.gateway.validate" . }}
{{- end }}
