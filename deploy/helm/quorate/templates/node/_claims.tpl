{{/*
Fails if an install would leave out members whose claims an earlier release has left. Takes the root context.

A removed node leaves a claim too. Two ConfigMaps that outlive the release tell them apart: `-size` has the count of the last
upgrade that got past its removals, and `-members` that of the last command, which may be a rollback. Without the first, every
claim counts.
*/}}
{{- define "quorate.refuseMissingMembers" -}}
{{- $name := include "quorate.fullname" . }}
{{- $namespace := .Release.Namespace }}
{{- if not (or .Values.restore (lookup "apps/v1" "StatefulSet" $namespace $name)) }}
  {{- $size := lookup "v1" "ConfigMap" $namespace (print $name "-size") | dig "data" "nodes" "" }}
  {{- $expected := lookup "v1" "ConfigMap" $namespace (print $name "-members") | dig "data" "expected" "" }}
  {{- $members := splitList "," $expected | len | max (atoi $size) }}
  {{- $needed := 0 }}
  {{- range (lookup "v1" "PersistentVolumeClaim" $namespace "").items }}
    {{- $suffix := trimPrefix (printf "data-%s-" $name) .metadata.name }}
    {{- if and (ne $suffix .metadata.name) (regexMatch `^\d+$` $suffix) (not .metadata.deletionTimestamp) }}
      {{- if or (not $size) (lt (atoi $suffix) $members) }}
        {{- $needed = max $needed (add1 (atoi $suffix)) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if gt $needed (int .Values.replicaCount) }}
    {{- fail (printf "the claims of an earlier release may hold a cluster of %d nodes, whose shards would have no leader with replicaCount=%d. Install with replicaCount=%d, and lower it by an upgrade. To start without the data, first run: kubectl --namespace %s delete pvc --selector app.kubernetes.io/instance=%s,app.kubernetes.io/name=%s,app.kubernetes.io/component=node" $needed (int .Values.replicaCount) $needed $namespace .Release.Name (include "quorate.name" .)) }}
  {{- end }}
{{- end }}
{{- end }}
