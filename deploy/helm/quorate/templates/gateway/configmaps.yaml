{{- /* The gateway reloads these files, so changing them restarts no pod. */}}
{{- if .Values.gateway.enabled }}
{{- with .Values.gateway.envoy.config }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list $ "gateway" "-envoy") | nindent 2 }}
data:
  {{- range $file, $rules := . }}
  {{ quote $file }}: {{ kindIs "string" $rules | ternary $rules (toJson $rules) | toJson }}
  {{- end }}
{{- end }}
{{- with .Values.gateway.forwardAuthRules }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list $ "gateway" "-forward-auth") | nindent 2 }}
data:
  rules.toml: {{ include "quorate.text" . | toJson }}
{{- end }}
{{- end }}
