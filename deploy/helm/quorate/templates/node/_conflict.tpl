{{/*
Fails if Helm could remove members, and then not change the StatefulSet. Takes the root context.

Under server-side apply, `kubectl scale` or `kubectl edit` takes a field from Helm, which reports the conflict only after its
hooks. A template cannot see `--force-conflicts`, and that flag takes no field back whose value stays. So the way is to
delete the other manager's entry. An upgrade that removes nobody is left to Helm.
*/}}
{{- define "quorate.refuseConflict" -}}
{{- $name := include "quorate.fullname" . }}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and $current (not .Values.restore) (lt (int .Values.replicaCount) (int $current.spec.replicas)) }}
  {{- $isServerSide := false }}
  {{- $managers := list }}
  {{- $patch := list }}
  {{- range $index, $entry := $current.metadata.managedFields }}
    {{- $fields := dig "fieldsV1" "f:spec" dict $entry }}
    {{- if hasKey $fields "f:selector" }}
      {{- $isServerSide = or $isServerSide (eq $entry.operation "Apply") }}
    {{- else if or (hasKey $fields "f:replicas") (dig "f:template" "f:spec" dict $fields) }}
      {{- $path := printf "/metadata/managedFields/%d" $index }}
      {{- $test := dict "op" "test" "path" (print $path "/manager") "value" $entry.manager }}
      {{- /* The last entry goes first, so that the others keep their indexes. */}}
      {{- $patch = concat (list $test (dict "op" "remove" "path" $path)) $patch }}
      {{- $managers = append $managers $entry.manager }}
    {{- end }}
  {{- end }}
  {{- if and $isServerSide $patch }}
    {{- fail (printf "%s has changed the StatefulSet %s, so Helm could hit a conflict after the nodes have been removed. The chart cannot see --force-conflicts. Give the fields back to Helm with this command, and repeat the upgrade: kubectl --namespace %s patch statefulset %s --type=json --patch '%s'" (uniq $managers | join " and ") $name .Release.Namespace $name (toJson $patch)) }}
  {{- end }}
{{- end }}
{{- end }}
