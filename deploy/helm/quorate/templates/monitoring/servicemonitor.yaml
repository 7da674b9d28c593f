{{- with .Values.monitoring.serviceMonitor }}
{{- if .enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "quorate.metadata" (list $ "monitoring" "") | nindent 2 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The rules and the dashboard expect the jobs `quorate` and `quorate-gateway`.
  jobLabel: scrape-job
  selector:
    matchLabels:
      {{- include "quorate.releaseLabels" $ | nindent 6 }}
    matchExpressions:
      - {key: scrape-job, operator: Exists}
  endpoints:
    - port: metrics
      interval: {{ .interval }}
      relabelings:
        # A pod keeps its name when its IP address changes.
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- end }}
{{- end }}
