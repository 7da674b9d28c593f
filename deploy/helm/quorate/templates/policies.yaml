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
        - --file=/etc/quorate/policies/policies.toml
        - --message=Helm release {{ .Release.Name }}
        {{- if .Values.policies.prune }}
        - --prune
        {{- end }}
        {{- if .Values.policies.confirm }}
        - --yes
        {{- end }}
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
{{- $pod := include "quorate.policiesPod" $ -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list $ "policies" "-policies") | nindent 2 }}
data:
  policies.toml: {{ toJson . }}
---
# This is no hook, because `helm install --wait` runs hooks once the gateway is ready, and the gateway waits for its
# policies. Each upgrade gives it a new name, and so runs it again.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "quorate.metadata" (list $ "policies" (print $.Release.Revision $pod | sha256sum | trunc 8 | print "-policies-")) | nindent 2 }}
spec:
  # It fails until the cluster has formed. These retries take about half an hour.
  backoffLimit: 10
  template:
    {{- $pod | nindent 4 }}
{{- end }}
