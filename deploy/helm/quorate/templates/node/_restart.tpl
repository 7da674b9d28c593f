{{/*
Fails if an upgrade would restart the nodes while one is not ready. Takes the root context and the checksum of the new
pod template.

A disruption budget does not govern a rolling update, which begins with the highest ordinal whatever the state of the
others. So only that pod may be down: it is replaced first, and the update then waits for it. A removed node, which
exits with code 3, is in no quorum.
*/}}
{{- define "quorate.refuseUnsafeRestart" -}}
{{- $ := first . }}
{{- $name := include "quorate.fullname" $ }}
{{- $current := lookup "apps/v1" "StatefulSet" $.Release.Namespace $name }}
{{- $annotations := dig "metadata" "annotations" dict $current }}
{{- $isRestore := or $.Values.restore (eq (get $annotations "restore") "true") }}
{{- if and $current (ne (get $annotations "checksum/pod") (last .)) (not $isRestore) (not $.Values.node.forceRestart) }}
{{- range $ordinal := untilStep 0 (min $current.spec.replicas (sub $.Values.replicaCount 1) | int) 1 }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name $ordinal) }}
{{- if not (or (eq (include "quorate.afterRemoval" $pod) "stopped") (include "quorate.isReady" $pod)) }}
{{- fail (printf "pod %s-%d is not ready, so restarting another node could lose the quorum; repair it first, or set node.forceRestart=true if this upgrade is the repair" $name $ordinal) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes a node's pod. If its last exit was that of a removed node, returns `running` or `stopped`. */}}
{{- define "quorate.afterRemoval" -}}
{{- range dig "status" "containerStatuses" list . }}
{{- $exit := dig "state" "terminated" (dig "lastState" "terminated" dict .) . }}
{{- if and (eq .name "node") (eq (int $exit.exitCode) 3) }}
{{- hasKey (.state | default dict) "running" | ternary "running" "stopped" }}
{{- end }}
{{- end }}
{{- end }}
