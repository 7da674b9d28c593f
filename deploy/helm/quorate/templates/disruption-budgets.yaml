{{- range $component, $suffix := dict "node" "" "gateway" "-gateway" }}
{{- if or (eq $component "node") $.Values.gateway.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "quorate.metadata" (list $ $component $suffix) | nindent 2 }}
spec:
  # A shard with three replicas can spare one node, however large the cluster is.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "quorate.selectorLabels" (list $ $component) | nindent 6 }}
{{- end }}
{{- end }}
