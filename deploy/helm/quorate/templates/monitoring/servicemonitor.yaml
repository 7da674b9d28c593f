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
        # The rules and the dashboard tell clusters apart by their jobs: `quorate/…` and `quorate-gateway/…`.
        - action: replace
          sourceLabels: [__meta_kubernetes_service_label_scrape_job]
          targetLabel: job
          replacement: {{ printf "${1}/%s/%s" $.Release.Namespace (include "quorate.fullname" $) | quote }}
{{- end }}
{{- end }}
