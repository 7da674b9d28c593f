{{/* The parts that all pods share. */}}

{{/*
A pod's labels and annotations. Takes the root context, the component, its values, the name of its main container and
further annotations.
*/}}
{{- define "quorate.podMetadata" -}}
{{- $values := index . 2 -}}
labels:
  {{- include "quorate.selectorLabels" (slice . 0 2) | nindent 2 }}
  {{- with $values.podLabels }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
annotations:
  {{- $defaults := dict "kubectl.kubernetes.io/default-container" (index . 3) }}
  {{- merge (last .) $values.podAnnotations $defaults | toYaml | nindent 2 }}
{{- end }}

{{/* Not empty if a pod from `lookup` is ready, and is not being deleted. */}}
{{- define "quorate.isReady" -}}
{{- range dig "status" "conditions" list . }}
{{- if and (eq .type "Ready") (eq .status "True") (not $.metadata.deletionTimestamp) }}true{{ end }}
{{- end }}
{{- end }}

{{/* A pod's identity and placement. Takes the root context and the component's values. */}}
{{- define "quorate.podSpec" -}}
{{- $ := first . -}}
serviceAccountName: {{ include "quorate.fullname" $ }}
automountServiceAccountToken: false
{{- /* The variables of Services would collide with settings, such as GRPC_PORT. */}}
enableServiceLinks: false
securityContext:
  {{- toYaml $.Values.podSecurityContext | nindent 2 }}
{{- with $.Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- range $field, $value := pick (last .) "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- if $value }}
{{ toYaml (dict $field $value) }}
{{- end }}
{{- end }}
{{- end }}

{{/*
Like quorate.podSpec, and spreads the pods over zones and machines. Takes the root context and the component.

A preference for other machines is an anti-affinity. The scheduler would ignore it as a second constraint wherever the
label of the first one, the zone, is missing.
*/}}
{{- define "quorate.spreadPodSpec" -}}
{{- $values := get (first .).Values (last .) | deepCopy }}
{{- $selector := dict "matchLabels" (include "quorate.selectorLabels" . | fromYaml) }}
{{- $rules := dict "topology.kubernetes.io/zone" $values.spread.zones }}
{{- if eq $values.spread.hosts "DoNotSchedule" }}
{{- $_ := set $rules "kubernetes.io/hostname" "DoNotSchedule" }}
{{- else }}
{{- $field := "preferredDuringSchedulingIgnoredDuringExecution" }}
{{- $affinity := $values.affinity | default dict }}
{{- $term := dict "weight" 100 "podAffinityTerm" (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector) }}
{{- $terms := append (dig "podAntiAffinity" $field list $affinity) $term }}
{{- $_ := set $values "affinity" (mergeOverwrite $affinity (dict "podAntiAffinity" (dict $field $terms))) }}
{{- end }}
{{- include "quorate.podSpec" (list (first .) $values) }}
topologySpreadConstraints:
  {{- range $key, $rule := $rules }}
  - {topologyKey: {{ $key }}, maxSkew: 1, whenUnsatisfiable: {{ $rule }}, labelSelector: {{ toJson $selector }}}
  {{- end }}
{{- end }}

{{/* A container's image, rights and resources. Takes the root context and the component's values. */}}
{{- define "quorate.container" -}}
{{- $ := first . -}}
image: {{ printf "%s:%s" $.Values.image.repository ($.Values.image.tag | default $.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $.Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  {{- toYaml $.Values.securityContext | nindent 2 }}
resources:
  {{- toYaml (last .).resources | nindent 2 }}
{{- end }}
