{{- /*
Makes the members follow replicaCount. A rollback renders no template: Helm runs the hooks that it has stored with the
target revision, so each revision lists the nodes that it keeps.

1. The ConfigMap changes first. A removed node reads `expected` whenever its container starts. It stays out while it is not
   listed, and otherwise joins again with an empty data directory.
2. A Job removes the other members. If that is unsafe, it fails an upgrade. It also waits for a removed node that is listed
   again, because `--wait` fails on a container that Kubernetes has yet to restart.
3. A failed rollback hook would leave the release pending, so a rollback goes on. Only a rollback sets `keep`, and the
   preStop hook of a pod that is not listed there waits until its node is removed. A listed one waits while another node is down.
4. Once an upgrade is past its removals, a second ConfigMap records the size, for an install on the same claims.
*/}}
{{- $members := include "quorate.addresses" (list . 0 .Values.replicaCount) }}
{{- $lists := dict "pre-install,pre-upgrade,pre-rollback" (dict "expected" $members) }}
{{- /* Both have one name, which only Helm's own hooks may. */}}
{{- if and (include "quorate.hasLookup" .) (not .Values.restore) }}
{{- $lists = dict "pre-install,pre-upgrade" (dict "expected" $members) "pre-rollback" (dict "expected" $members "keep" $members) }}
{{- end }}
{{- range $events, $data := $lists }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list $ "node" "-members") | nindent 2 }}
  annotations:
    {{- include "quorate.hook" (list $events -2 false) | nindent 4 }}
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}

---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list . "node" "-size") | nindent 2 }}
  annotations:
    {{- include "quorate.hook" (list "pre-install,pre-upgrade" 0 false) | nindent 4 }}
data:
  nodes: {{ int .Values.replicaCount | quote }}

{{- $job := dict "root" . "weight" -1 "credentials" "shrink" }}
{{- $next := include "quorate.addresses" (list . .Values.replicaCount (add1 .Values.replicaCount)) }}
{{- $shrink := list "hook" "shrink" (print "--keep=" $members) (print "--next=" $next) }}
{{- $rollback := append $shrink "--rollback" }}
{{- if .Values.restore }}
{{- /* This revision runs only idle nodes, so a rollback to it would stop the cluster. */}}
{{- $rollback = list "cluster" "check-members" "--keep=127.0.0.1:7600" }}
{{- else }}
{{- range $ordinal := until (int .Values.replicaCount) }}
{{- if lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" (include "quorate.fullname" $) $ordinal) | include "quorate.afterRemoval" }}
{{- $shrink = append $shrink (print "--returning=" (include "quorate.addresses" (list $ $ordinal (add1 $ordinal)))) }}
{{- end }}
{{- end }}
---
{{ include "quorate.hookJob" (merge (dict "component" "shrink" "events" "pre-upgrade" "command" $shrink) $job) }}
{{- end }}
---
{{ include "quorate.hookJob" (merge (dict "component" "rollback" "events" "pre-rollback" "command" $rollback) $job) }}
