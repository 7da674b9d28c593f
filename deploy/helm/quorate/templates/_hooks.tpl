{{/*
The parts that hooks share. A hook runs before the release's other objects exist or change, under Argo CD also before the
first sync. So its pod needs none of them: it has the namespace's account, and its Secret is optional.
*/}}

{{/* Not empty if Helm talks to a cluster, unlike `helm template`. Takes the root context. */}}
{{- define "quorate.hasLookup" -}}
{{- if lookup "v1" "Secret" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{/* A hook's annotations. Takes its events, its weight, and whether it is deleted after success. */}}
{{- define "quorate.hook" -}}
helm.sh/hook: {{ first . }}
helm.sh/hook-weight: {{ index . 1 | quote }}
helm.sh/hook-delete-policy: before-hook-creation{{ if last . }},hook-succeeded{{ end }}
{{- if contains "pre-upgrade" (first .) }}
argocd.argoproj.io/hook: PreSync
argocd.argoproj.io/sync-wave: {{ index . 1 | quote }}
argocd.argoproj.io/hook-delete-policy: BeforeHookCreation{{ if last . }},HookSucceeded{{ end }}
{{- end }}
{{- end }}

{{/*
A hook that runs `quorate` once. Takes a dict:

  root, component   as usual
  events, weight    as for quorate.hook
  credentials       the component whose certificate it uses
  command           the arguments of `quorate`
  configMap         optionally, the name of a ConfigMap to mount at /etc/quorate/policies
*/}}
{{- define "quorate.hookJob" -}}
{{- $pod := include "quorate.hookPod" . -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* `kubectl apply` takes a hook for an ordinary Job, and cannot change one. */}}
  {{- include "quorate.metadata" (list .root .component (sha256sum $pod | trunc 8 | printf "-%s-%s" .component)) | nindent 2 }}
  annotations:
    {{- include "quorate.hook" (list .events .weight true) | nindent 4 }}
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # A failed hook stays for an hour, because its log has the reason.
  ttlSecondsAfterFinished: 3600
  template:
    {{- $pod | nindent 4 }}
{{- end }}

{{- define "quorate.hookPod" -}}
{{- $ := .root }}
{{- $credentials := list $ "hook" .credentials -}}
metadata:
  {{- include "quorate.podMetadata" (list $ .component $.Values.jobs .component dict) | nindent 2 }}
spec:
  {{- omit (include "quorate.podSpec" (list $ $.Values.jobs) | fromYaml) "serviceAccountName" | toYaml | nindent 2 }}
  restartPolicy: Never
  {{- include "quorate.tls.initContainers" $credentials | nindent 2 }}
  containers:
    - name: {{ .component }}
      {{- include "quorate.container" (list $ $.Values.jobs) | nindent 6 }}
      command: [quorate]
      args:
        {{- toYaml .command | nindent 8 }}
      env:
        {{- include "quorate.clientEnv" $credentials | nindent 8 }}
      volumeMounts:
        {{- if .configMap }}
        - {name: policies, mountPath: /etc/quorate/policies, readOnly: true}
        {{- end }}
        {{- include "quorate.tls.volumeMounts" $ | nindent 8 }}
  volumes:
    {{- with .configMap }}
    - name: policies
      configMap: {name: {{ . }}}
    {{- end }}
    {{- include "quorate.tls.volumes" $credentials | nindent 4 }}
{{- end }}
