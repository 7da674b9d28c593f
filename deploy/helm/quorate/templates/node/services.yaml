# Gives each node its address. Nodes must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (list . "node" "-headless") | nindent 2 }}
    scrape-job: quorate
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "quorate.selectorLabels" (list . "node") | nindent 4 }}
  ports:
    - {name: grpc, port: 7600, targetPort: grpc, appProtocol: tcp}
    - {name: metrics, port: 7680, targetPort: metrics, appProtocol: http}
---
# The endpoint for clients. They discover the nodes through it, and then connect to each directly.
apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (list . "node" "") | nindent 2 }}
spec:
  selector:
    {{- include "quorate.selectorLabels" (list . "node") | nindent 4 }}
  ports:
    - {name: grpc, port: 7600, targetPort: grpc, appProtocol: tcp}
    {{- if ne .Values.tls.mode "disabled" }}
    - {name: https, port: 8080, targetPort: https, appProtocol: https}
    {{- end }}
