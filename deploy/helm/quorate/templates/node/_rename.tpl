{{/* Fails if an upgrade would replace running nodes with empty ones of another name. Takes the root context. */}}
{{- define "quorate.refuseRename" -}}
{{- $name := include "quorate.fullname" . }}
{{- if and .Release.IsUpgrade (not .Values.restore) (not (lookup "apps/v1" "StatefulSet" .Release.Namespace $name)) }}
  {{- range $set := (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
    {{- $labels := .metadata.labels | default dict }}
    {{- /* A parent chart may include this one several times, each under its own alias. */}}
    {{- $isOfChart := regexMatch (printf `^%s-\d+\.` (regexQuoteMeta $.Chart.Name)) (get $labels "helm.sh/chart") }}
    {{- $isRestore := eq (dig "metadata" "annotations" "restore" "" .) "true" }}
    {{- if and $isOfChart (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) (not $isRestore) }}
      {{- range until (int .spec.replicas) }}
        {{- if include "quorate.isReady" (lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $set.metadata.name .)) }}
          {{- fail (printf "renaming %s to %s would delete the running nodes, and start an empty cluster. Keep nameOverride and fullnameOverride as they were, or restore a backup into a new release" $set.metadata.name $name) }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
