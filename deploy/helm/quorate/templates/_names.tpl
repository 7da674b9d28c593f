{{/* Names, labels and addresses. A template that takes a list gets the root context and a component. */}}

{{- define "quorate.name" -}}
{{ .Values.nameOverride | default .Chart.Name | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* The prefix of all names. It leaves room for suffixes: a CronJob's name has at most 52 characters. */}}
{{- define "quorate.fullname" -}}
{{- $name := include "quorate.name" . }}
{{- $default := contains $name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $name) }}
{{- .Values.fullnameOverride | default $default | replace "." "-" | trunc 44 | trimSuffix "-" }}
{{- end }}

{{- define "quorate.releaseLabels" -}}
app.kubernetes.io/name: {{ include "quorate.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorate.selectorLabels" -}}
{{ include "quorate.releaseLabels" (first .) }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "quorate.labels" -}}
{{- $ := first . -}}
{{ include "quorate.selectorLabels" . }}
app.kubernetes.io/version: {{ $.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" $.Chart.Name $.Chart.Version | replace "+" "_" }}
{{- end }}

{{/* An object's name, namespace and labels. Takes the root context, the component and the name's suffix. */}}
{{- define "quorate.metadata" -}}
{{- $ := first . -}}
name: {{ include "quorate.fullname" $ }}{{ last . }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- include "quorate.labels" (initial .) | nindent 2 }}
{{- end }}

{{/* The domain of the nodes' names. */}}
{{- define "quorate.nodeDomain" -}}
{{ include "quorate.fullname" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The addresses of a range of nodes. Takes the root context, the first ordinal and the one after the last. */}}
{{- define "quorate.addresses" -}}
{{- $ := first . }}
{{- range $index, $ordinal := untilStep (int (index . 1)) (int (last .)) 1 }}
{{- if $index }},{{ end }}{{ include "quorate.fullname" $ }}-{{ $ordinal }}.{{ include "quorate.nodeDomain" $ }}:7600
{{- end }}
{{- end }}

{{/* The initial members' addresses. They do not change as the cluster grows, so scaling restarts no pod. */}}
{{- define "quorate.initialMembers" -}}
{{ include "quorate.addresses" (list . 0 .Values.cluster.initialMembers) }}
{{- end }}

{{/* Every name of a Service, separated by commas. Takes the root context and the name's suffix. */}}
{{- define "quorate.serviceHosts" -}}
{{- $ := first . }}
{{- $name := print (include "quorate.fullname" $) (last .) }}
{{- $qualified := printf "%s.%s" $name $.Release.Namespace }}
{{- $name }},{{ $qualified }},{{ $qualified }}.svc,{{ $qualified }}.svc.{{ $.Values.clusterDomain }}
{{- end }}
