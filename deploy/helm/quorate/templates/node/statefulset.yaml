{{- $node := list . "node" }}
{{- $name := include "quorate.fullname" . }}
{{- $pod := include "quorate.nodePod" . }}
{{- include "quorate.refuseRename" . }}
{{- include "quorate.refuseMissingMembers" . }}
{{- include "quorate.refuseConflict" . }}
{{- include "quorate.refuseSplit" (list . $pod) }}
{{- include "quorate.refuseUnsafeRestart" (list . (sha256sum $pod)) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "quorate.metadata" (list . "node" "") | nindent 2 }}
  annotations:
    checksum/pod: {{ sha256sum $pod | quote }}
    restore: {{ .Values.restore | default false | quote }}
spec:
  serviceName: {{ $name }}-headless
  replicas: {{ int .Values.replicaCount }}
  # No node is ready before the cluster has formed, so all must start at once. Updates still replace one at a time.
  podManagementPolicy: Parallel
  minReadySeconds: {{ int .Values.node.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "quorate.selectorLabels" $node | nindent 6 }}
  template:
    {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.node.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.node.persistence.size }}}
