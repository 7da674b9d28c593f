{{- define "quorate.policiesArguments" -}}
- --file=/etc/quorate/policies/policies.toml
- --message=Helm release {{ .Release.Name }}
{{- if .Values.policies.prune }}
- --prune
{{- end }}
{{- if .Values.policies.confirm }}
- --yes
{{- end }}
{{- end }}

{{- define "quorate.policiesPod" }}
{{- $policies := list . "policies" -}}
metadata:
  {{- $annotations := dict "checksum/policies" (include "quorate.policyFile" . | sha256sum) }}
  {{- include "quorate.podMetadata" (list . "policies" .Values.jobs "apply" $annotations) | nindent 2 }}
spec:
  {{- include "quorate.podSpec" (list . .Values.jobs) | nindent 2 }}
  # A retry in the same pod leaves no failed pod behind.
  restartPolicy: OnFailure
  {{- include "quorate.tls.initContainers" $policies | nindent 2 }}
  containers:
    - name: apply
      {{- include "quorate.container" (list . .Values.jobs) | nindent 6 }}
      command: [quorate, policy, apply]
      args:
        {{- include "quorate.policiesArguments" . | nindent 8 }}
      env:
        {{- include "quorate.clientEnv" $policies | nindent 8 }}
      volumeMounts:
        - {name: policies, mountPath: /etc/quorate/policies, readOnly: true}
        {{- include "quorate.tls.volumeMounts" . | nindent 8 }}
  volumes:
    - name: policies
      configMap: {name: {{ include "quorate.fullname" . }}-policies}
    {{- include "quorate.tls.volumes" $policies | nindent 4 }}
{{- end }}

{{- with and (not .Values.restore) (include "quorate.policyFile" . | trim) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list $ "check" "-check") | nindent 2 }}
  annotations:
    {{- include "quorate.hook" (list "pre-install,pre-upgrade" -4 true) | nindent 4 }}
data:
  policies.toml: {{ toJson . }}
---
# A file that the Job below could not apply fails the command before anything changes.
{{- $command := concat (list "hook" "check-policies" "--timeout=5s") (include "quorate.policiesArguments" $ | fromYamlArray) }}
{{- $check := dict "root" $ "component" "check" "events" "pre-install,pre-upgrade" "weight" -3 "credentials" "policies" }}
{{ include "quorate.hookJob" (merge $check (dict "command" $command "configMap" (print (include "quorate.fullname" $) "-check"))) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list $ "policies" "-policies") | nindent 2 }}
data:
  policies.toml: {{ toJson . }}
---
# This is no hook of Helm, because `helm install --wait` runs hooks once the gateway is ready, and the gateway waits for
# its policies. Each rendering gives it a new name, and so runs it again, even if earlier values return.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "quorate.metadata" (list $ "policies" (randAlphaNum 8 | lower | print "-policies-")) | nindent 2 }}
  annotations:
    # Argo CD runs it in each sync, and leaves it out when it compares.
    argocd.argoproj.io/hook: Sync
    argocd.argoproj.io/hook-delete-policy: HookSucceeded
spec:
  # It fails until the cluster has formed. These retries take about half an hour.
  backoffLimit: 10
  {{- if not (include "quorate.hasLookup" $) }}
  # Only Helm deletes the previous Job.
  ttlSecondsAfterFinished: 86400
  {{- end }}
  template:
    {{- include "quorate.policiesPod" $ | nindent 4 }}
{{- end }}
