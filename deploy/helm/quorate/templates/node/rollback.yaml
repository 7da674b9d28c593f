{{- /*
Refuses a rollback that would delete more than one running member. A rollback renders no template: Helm runs the hook
that it has stored with the target revision, so this Job lists the nodes that its own revision keeps.
*/}}
{{- define "quorate.rollbackPod" }}
{{- /* With your own Secrets, only that of the nodes is sure to exist. */}}
{{- $hasOperator := or (ne .Values.tls.mode "secrets") .Values.tls.secrets.policies }}
{{- $credentials := list . (empty $hasOperator | ternary "node" "policies") -}}
metadata:
  {{- include "quorate.podMetadata" (list . "rollback" .Values.jobs "check" dict) | nindent 2 }}
spec:
  {{- include "quorate.podSpec" (list . .Values.jobs) | nindent 2 }}
  restartPolicy: Never
  {{- include "quorate.tls.initContainers" $credentials | nindent 2 }}
  containers:
    - name: check
      {{- include "quorate.container" (list . .Values.jobs) | nindent 6 }}
      command: [quorate, cluster, check-members]
      args:
        {{- if .Values.restore }}
        # This revision runs only idle nodes, so it keeps no member.
        - --keep=127.0.0.1:7600
        {{- else }}
        - --keep={{ include "quorate.addresses" (list . 0 .Values.replicaCount) }}
        {{- end }}
      env:
        {{- include "quorate.clientEnv" $credentials | nindent 8 }}
      volumeMounts:
        {{- include "quorate.tls.volumeMounts" . | nindent 8 }}
  volumes:
    {{- include "quorate.tls.volumes" $credentials | nindent 4 }}
{{- end }}

{{/* Not empty if this revision has the hook. An image before 0.7.0 lacks the command, and would fail every rollback. */}}
{{- define "quorate.checksRollback" }}
{{- $isOldImage := regexMatch `^v?0\.[0-6]([^0-9]|$)` (.Values.image.tag | default .Chart.AppVersion) }}
{{- /* `--reuse-values` brings no defaults for values that the earlier chart lacked. */}}
{{- if and (dig "checkRollback" true .Values.node) (not $isOldImage) }}true{{ end }}
{{- end }}

{{- if include "quorate.checksRollback" . }}
{{- $pod := include "quorate.rollbackPod" . }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* `kubectl apply` takes a hook for an ordinary Job, and cannot change one. */}}
  {{- include "quorate.metadata" (list . "rollback" (sha256sum $pod | trunc 8 | print "-rollback-")) | nindent 2 }}
  annotations:
    helm.sh/hook: pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Less than Helm's default timeout, so that a pod that cannot start is reported as such.
  activeDeadlineSeconds: 240
  # Helm leaves a failed hook behind, and its log has the reason.
  ttlSecondsAfterFinished: 3600
  template:
    {{- $pod | nindent 4 }}
{{- end }}
