{{- with .Values.monitoring.dashboard }}
{{- if .enabled -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list $ "monitoring" "-dashboard") | nindent 2 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  quorate.json: |
    {{- $.Files.Get "files/quorate.json" | nindent 4 }}
{{- end }}
{{- end }}
