{{- if .Values.gateway.enabled }}
{{- $tls := include "quorate.tls.listenerSecret" . -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (list . "gateway" "-gateway") | nindent 2 }}
  {{- with .Values.gateway.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.gateway.service.type }}
  selector:
    {{- include "quorate.selectorLabels" (list . "gateway") | nindent 4 }}
  ports:
    - {name: http, port: 8080, targetPort: http, appProtocol: {{ empty $tls | ternary "http" "tls" }}}
    - {name: grpc, port: 8081, targetPort: grpc, appProtocol: {{ empty $tls | ternary "grpc" "tls" }}}
---
# A Service of its own keeps the debug port inside the cluster, whatever the type of the one above.
apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (list . "gateway" "-gateway-metrics") | nindent 2 }}
    scrape-job: quorate-gateway
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "quorate.selectorLabels" (list . "gateway") | nindent 4 }}
  ports:
    - {name: metrics, port: 6070, targetPort: metrics, appProtocol: http}
{{- end }}
