{{/*
Gives a pod its credentials, in every mode as ca.crt, a certificate and a key in /etc/quorate/tls. A template that takes
a list gets the root context and a component: node, gateway, policies, backup or shrink. A hook puts "hook" between them,
and then starts even if its Secret does not exist yet.

Helm cannot put a role into a certificate. So in the mode `generated`, an init container issues it. Only that container
mounts the CA's key.
*/}}

{{- define "quorate.tls.role" -}}
{{ get (dict "node" "node" "gateway" "client" "policies" "operator" "backup" "admin" "shrink" "admin") . }}
{{- end }}

{{- define "quorate.tls.caSecret" -}}
{{ .Values.tls.generated.caSecret | default (printf "%s-ca" (include "quorate.fullname" .)) }}
{{- end }}

{{/* The Secret from which a component gets ca.crt. */}}
{{- define "quorate.tls.secret" -}}
{{- $ := first . }}
{{- /* Of the Secrets that may remove nodes, only their own is sure to exist. */}}
{{- $component := eq (last .) "shrink" | ternary "node" (last .) }}
{{- if eq $.Values.tls.mode "generated" }}
{{- include "quorate.tls.caSecret" $ }}
{{- else if eq $.Values.tls.mode "certManager" }}
{{- include "quorate.fullname" $ }}-{{ $component }}-tls
{{- else }}
{{- get $.Values.tls.secrets $component | required (printf "tls.mode is secrets, so set tls.secrets.%s" $component) }}
{{- end }}
{{- end }}

{{/* The path of a component's certificate and key, without the extension. */}}
{{- define "quorate.tls.pair" -}}
{{ eq (first .).Values.tls.mode "generated" | ternary (print "/run/quorate/" (last .)) "/etc/quorate/tls/tls" }}
{{- end }}

{{/* The names in the nodes' certificate, separated by commas. */}}
{{- define "quorate.tls.nodeHosts" -}}
*.{{ include "quorate.nodeDomain" . }},{{ include "quorate.serviceHosts" (list . "") }}
{{- end }}

{{- define "quorate.tls.initContainers" -}}
{{- $ := first . }}
{{- $component := last . }}
{{- $values := has $component (list "node" "gateway") | ternary (get $.Values $component) $.Values.jobs }}
{{- if eq $.Values.tls.mode "generated" -}}
initContainers:
  - name: certificate
    {{- include "quorate.container" (list $ $values) | nindent 4 }}
    command: [quorate, {{ if has "hook" (rest .) }}hook, {{ end }}cert, {{ eq $component "node" | ternary "node" "client" }}, {{ $component }}]
    args:
      - --dir=/etc/quorate/ca
      - --out=/run/quorate
      {{- /* Nothing renews it while the pod runs, so it lasts as long as the CA. */}}
      - --valid-for={{ has "hook" (rest .) | ternary "1d" "3650d" }}
      - --force
      {{- if eq $component "node" }}
      - --host={{ include "quorate.tls.nodeHosts" $ }}
      {{- else }}
      - --role={{ include "quorate.tls.role" $component }}
      {{- end }}
      {{- if eq $component "gateway" }}
      - {{ join "," $.Values.gateway.allowedPolicies | printf "--policy=%s" | quote }}
      {{- end }}
    volumeMounts:
      - {name: ca, mountPath: /etc/quorate/ca, readOnly: true}
      - {name: certificate, mountPath: /run/quorate}
{{- end }}
{{- end }}

{{/* The variables by which the CLI and the gateway reach the cluster. */}}
{{- define "quorate.clientEnv" -}}
{{- $ := first . -}}
- {name: QUORATE_ENDPOINTS, value: {{ include "quorate.initialMembers" $ | quote }}}
{{- if ne $.Values.tls.mode "disabled" }}
- {name: QUORATE_TLS_CA, value: /etc/quorate/tls/ca.crt}
- {name: QUORATE_TLS_CERT, value: {{ include "quorate.tls.pair" . }}.crt}
- {name: QUORATE_TLS_KEY, value: {{ include "quorate.tls.pair" . }}.key}
{{- end }}
{{- end }}

{{/* Takes the root context. */}}
{{- define "quorate.tls.volumeMounts" -}}
{{- if ne .Values.tls.mode "disabled" -}}
- {name: tls, mountPath: /etc/quorate/tls, readOnly: true}
{{- end }}
{{- if eq .Values.tls.mode "generated" }}
- {name: certificate, mountPath: /run/quorate, readOnly: true}
{{- end }}
{{- end }}

{{- define "quorate.tls.volumes" -}}
{{- $mode := (first .).Values.tls.mode }}
{{- if ne $mode "disabled" -}}
- name: tls
  secret:
    secretName: {{ include "quorate.tls.secret" . | quote }}
    defaultMode: 0440
    {{- if has "hook" (rest .) }}
    optional: true
    {{- end }}
{{- end }}
{{- if eq $mode "generated" }}
    items: [{key: ca.crt, path: ca.crt}]
- name: ca
  secret:
    secretName: {{ include "quorate.tls.secret" . | quote }}
    defaultMode: 0440
    {{- if has "hook" (rest .) }}
    optional: true
    {{- end }}
- name: certificate
  emptyDir: {medium: Memory, sizeLimit: 1Mi}
{{- end }}
{{- end }}

{{/* The Secret with the certificate that the gateway shows to its callers. It is empty if they use plaintext. */}}
{{- define "quorate.tls.listenerSecret" -}}
{{- if and .Values.gateway.enabled .Values.gateway.tls.enabled }}
{{- if .Values.gateway.tls.secret }}
{{- .Values.gateway.tls.secret }}
{{- else if ne .Values.tls.mode "disabled" }}
{{- include "quorate.fullname" . }}-gateway-listener
{{- end }}
{{- end }}
{{- end }}
