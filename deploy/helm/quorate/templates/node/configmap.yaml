apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list . "node" "-node") | nindent 2 }}
data:
  node.toml: {{ toJson .Values.node.config }}
  # The initial members found no new cluster while one of these nodes may belong to an earlier one.
  join: {{ include "quorate.addresses" (list . .Values.cluster.initialMembers .Values.replicaCount) | quote }}
