{{/*
Fails if an upgrade would delete more than one running member, by a lower replicaCount or by a new name. Takes the root
context. The Job in rollback.yaml does the same for a rollback.
*/}}
{{- define "quorate.refuseUnsafeShrink" -}}
{{- $name := include "quorate.fullname" . }}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $override := "To go on despite the outage, set node.forceShrink=true" }}
{{- if .Values.node.forceShrink }}
{{- else if $current }}
  {{- $members := include "quorate.runningMembers" (list $current .Values.replicaCount) | fromJsonArray }}
  {{- if and (gt (len $members) 1) (not .Values.restore) }}
    {{- $last := sub $current.spec.replicas 1 }}
    {{- $address := include "quorate.addresses" (list . $last $current.spec.replicas) }}
    {{- $remove := printf "kubectl --namespace %s exec %s-0 -- quorate node remove %s --yes" .Release.Namespace $name $address }}
    {{- fail (printf "replicaCount=%d would delete the running members %s, and shards could lose their quorum. Remove one node at a time: run `%s`, upgrade with replicaCount=%d, and delete the claim data-%s-%d. To keep all nodes, set replicaCount=%d. %s" (int .Values.replicaCount) (join ", " $members) $remove $last $name $last (int $current.spec.replicas) $override) }}
  {{- end }}
{{- else if .Release.IsUpgrade }}
  {{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
    {{- $labels := .metadata.labels | default dict }}
    {{- /* A parent chart may include this one several times, each under its own alias. */}}
    {{- $isOfChart := regexMatch (printf `^%s-\d+\.` (regexQuoteMeta $.Chart.Name)) (get $labels "helm.sh/chart") }}
    {{- if and $isOfChart (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) }}
      {{- $members := include "quorate.runningMembers" (list . 0) | fromJsonArray }}
      {{- if and (gt (len $members) 1) (not $.Values.restore) }}
        {{- fail (printf "renaming %s to %s would delete the running members %s, and start an empty cluster. Keep nameOverride and fullnameOverride as they were, or restore a backup into a new release. %s" .metadata.name $name (join ", " $members) $override) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
The names of the pods that run a member, as JSON. Takes a StatefulSet and the first ordinal to consider.

A node votes before it is ready, so a running one counts too, unless no node is ready and so the cluster is down. A
removed node runs for a moment at each start, and then exits with code 3.
*/}}
{{- define "quorate.runningMembers" -}}
{{- $set := first . }}
{{- $first := int (last .) }}
{{- $members := list }}
{{- $isAnyReady := false }}
{{- if and (lt $first (int $set.spec.replicas)) (ne (dig "metadata" "annotations" "restore" "" $set) "true") }}
  {{- range $ordinal := until (int $set.spec.replicas) }}
    {{- $pod := lookup "v1" "Pod" $set.metadata.namespace (printf "%s-%d" $set.metadata.name $ordinal) }}
    {{- $isRunning := include "quorate.isReady" $pod }}
    {{- $isAnyReady = or $isAnyReady $isRunning }}
    {{- range dig "status" "containerStatuses" list $pod }}
      {{- $isRemoved := eq (dig "lastState" "terminated" "exitCode" 0 . | int) 3 }}
      {{- if and (eq .name "node") (hasKey (.state | default dict) "running") (not $isRemoved) }}
        {{- $isRunning = not $pod.metadata.deletionTimestamp }}
      {{- end }}
    {{- end }}
    {{- if and $isRunning (ge $ordinal $first) }}
      {{- $members = append $members $pod.metadata.name }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if $isAnyReady }}{{ toJson $members }}{{ else }}[]{{ end }}
{{- end }}
