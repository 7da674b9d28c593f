{{- define "quorate.claimPod" -}}
metadata:
  {{- include "quorate.podMetadata" (list . "backup" .Values.jobs "claim" dict) | nindent 2 }}
spec:
  {{- include "quorate.podSpec" (list . .Values.jobs) | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: claim
      {{- include "quorate.container" (list . .Values.jobs) | nindent 6 }}
      command: [quorate, version]
      volumeMounts:
        - {name: backup, mountPath: /backup}
  volumes:
    - name: backup
      persistentVolumeClaim: {claimName: {{ include "quorate.fullname" . }}-backup}
{{- end }}

{{- if .Values.backup.enabled }}
{{- $backup := list . "backup" }}
{{- $persistence := .Values.backup.persistence -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "quorate.metadata" (list . "backup" "-backup") | nindent 2 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A stuck backup must not block the later ones.
      activeDeadlineSeconds: 3600
      template:
        metadata:
          {{- include "quorate.podMetadata" (list . "backup" .Values.jobs "backup" dict) | nindent 10 }}
        spec:
          {{- include "quorate.podSpec" (list . .Values.jobs) | nindent 10 }}
          restartPolicy: Never
          {{- include "quorate.tls.initContainers" $backup | nindent 10 }}
          containers:
            - name: backup
              {{- include "quorate.container" (list . .Values.jobs) | nindent 14 }}
              command: [quorate, snapshot, save]
              args: [/backup, --keep={{ int .Values.backup.keep }}]
              env:
                {{- include "quorate.clientEnv" $backup | nindent 16 }}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                {{- include "quorate.tls.volumeMounts" . | nindent 16 }}
          volumes:
            - name: backup
              persistentVolumeClaim:
                claimName: {{ $persistence.existingClaim | default (print (include "quorate.fullname" .) "-backup") | quote }}
            {{- include "quorate.tls.volumes" $backup | nindent 12 }}
{{- if not $persistence.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "quorate.metadata" (list . "backup" "-backup") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with $persistence.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: {storage: {{ quote $persistence.size }}}
---
# Most storage classes bind a claim only once a pod uses it. Without this Job, `--wait` would wait for the first backup.
{{- $pod := include "quorate.claimPod" . }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "quorate.metadata" (list . "backup" (sha256sum $pod | trunc 8 | print "-claim-")) | nindent 2 }}
spec:
  template:
    {{- $pod | nindent 4 }}
{{- end }}
{{- end }}
