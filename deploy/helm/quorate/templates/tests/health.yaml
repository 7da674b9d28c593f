{{- /* The test uses the operator's certificate. With your own Secrets, it exists only if you have given one. */}}
{{- if or (ne .Values.tls.mode "secrets") .Values.tls.secrets.policies }}
{{- $operator := list . "policies" -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "quorate.fullname" . }}-test
  namespace: {{ quote .Release.Namespace }}
  {{- include "quorate.podMetadata" (list . "test" .Values.jobs "health" (dict "helm.sh/hook" "test")) | nindent 2 }}
spec:
  {{- include "quorate.podSpec" (list . .Values.jobs) | nindent 2 }}
  restartPolicy: Never
  {{- include "quorate.tls.initContainers" $operator | nindent 2 }}
  containers:
    - name: health
      {{- include "quorate.container" (list . .Values.jobs) | nindent 6 }}
      command: [quorate, cluster, health, --probe]
      env:
        {{- include "quorate.clientEnv" $operator | nindent 8 }}
      volumeMounts:
        {{- include "quorate.tls.volumeMounts" . | nindent 8 }}
  volumes:
    {{- include "quorate.tls.volumes" $operator | nindent 4 }}
{{- end }}
