{{/* The parts that all pods share. */}}

{{/* A pod's labels and annotations. Takes the root context, the component, its values and further annotations. */}}
{{- define "quorate.podMetadata" -}}
{{- $values := index . 2 -}}
labels:
  {{- include "quorate.selectorLabels" (slice . 0 2) | nindent 2 }}
  {{- with $values.podLabels }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- with merge (last .) $values.podAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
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

{{/* Spreads a component over zones and machines. Takes the root context and the component. */}}
{{- define "quorate.spread" -}}
{{- $spread := (get (first .).Values (last .)).spread }}
{{- $labels := include "quorate.selectorLabels" . -}}
topologySpreadConstraints:
  {{- range $key, $rule := dict "topology.kubernetes.io/zone" $spread.zones "kubernetes.io/hostname" $spread.hosts }}
  - topologyKey: {{ $key }}
    maxSkew: 1
    whenUnsatisfiable: {{ $rule }}
    labelSelector:
      matchLabels:
        {{- $labels | nindent 8 }}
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
