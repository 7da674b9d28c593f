{{/*
Fails if an upgrade would start nodes that cannot talk to the running ones. Takes the root context and the new pod
template. Whatever the chart cannot read, it allows.

A rolling update begins with the highest ordinal, so the new nodes must get along with the majority that it replaces
last. The pods count, not the StatefulSet: that allows undoing a change that is stuck, and refuses the next step of a
rotation while the previous one is unfinished.
*/}}
{{- define "quorate.refuseSplit" -}}
{{- $ := first . }}
{{- $name := include "quorate.fullname" $ }}
{{- $current := lookup "apps/v1" "StatefulSet" $.Release.Namespace $name }}
{{- $isRestore := or $.Values.restore (eq (dig "metadata" "annotations" "restore" "" $current) "true") }}
{{- if and $current (gt (int $.Values.replicaCount) 1) (not $isRestore) (not $.Values.node.forceTlsChange) }}
  {{- $config := dig "data" "node.toml" "" (lookup "v1" "ConfigMap" $.Release.Namespace (print $name "-node")) }}
  {{- $new := include "quorate.peer.upgraded" (list $ (fromYaml (last .))) }}
  {{- if ne $new (include "quorate.peer" (list $ $current.spec.template $config)) }}
    {{- $replicas := int $current.spec.replicas }}
    {{- $ready := 0 }}
    {{- $conflict := "" }}
    {{- range $ordinal := until $replicas }}
      {{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name $ordinal) }}
      {{- if include "quorate.isReady" $pod }}
        {{- $ready = add1 $ready }}
        {{- if and (not $conflict) (le $ordinal (div $replicas 2)) }}
          {{- $old := include "quorate.peer" (list $ $pod $config) }}
          {{- $conflict = include "quorate.peer.conflict" (list (fromJson $new) (fromJson $old) $pod.metadata.name) }}
        {{- end }}
      {{- end }}
    {{- end }}
    {{- /* With fewer ready nodes, no shard has a quorum to lose. */}}
    {{- if and $conflict (gt $ready (div (min $replicas $.Values.cluster.replicas) 2)) }}
      {{- fail (printf "this upgrade would split the nodes: %s. To go on despite the outage, set node.forceTlsChange=true" $conflict) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Why two nodes cannot talk, and the safe way; empty if they can. Takes the new peer, the old one and its pod's name. */}}
{{- define "quorate.peer.conflict" -}}
{{- $new := first . }}
{{- $old := index . 1 }}
{{- $pod := last . }}
{{- $optional := "`auth = \"optional\"` in node.config" }}
{{- $rotate := "Rotate the CA through your own Secrets, and let each step reach all pods: trust both CAs, replace the certificates, and then drop the old CA. See \"Change the CA\" in docs/operations/kubernetes.md" }}
{{- if and (eq $new.tls "required") (eq $old.tls "off") }}
  {{- printf "the new pods would require TLS, which %s does not speak. First turn TLS on with %s, and remove that setting once all pods have restarted" $pod $optional }}
{{- else if and (eq $new.tls "off") (eq $old.tls "required") }}
  {{- printf "the new pods would not speak TLS, which %s requires. First upgrade with %s, and turn TLS off once all pods have restarted" $pod $optional }}
{{- else if or (eq $new.tls "off") (eq $old.tls "off") }}
{{- else if ne $new.address $old.address }}
  {{- printf "the new certificates would not cover the address of %s. Keep clusterDomain as it was" $pod }}
{{- else if and $new.hasNewCa (eq $new.secret $old.secret) (not $old.trusted) }}
  {{- printf "the Secret %s is gone, so it would get a new CA, which %s does not trust. Put the Secret back; `helm get manifest` prints it if the chart has generated it" $new.secret $pod }}
{{- else if $new.hasNewCa }}
  {{- printf "the new pods would get a new CA, which %s does not trust. %s" $pod $rotate }}
{{- else if and $new.isMissing (ne $new.secret $old.secret) }}
  {{- printf "the Secret %s does not exist or has no ca.crt, so the new pods could not join %s. Create it first, with the CA of the running nodes" $new.secret $pod }}
{{- else if and $new.trusted $old.trusted }}
  {{- if not (include "quorate.peer.trusts" (list $old $new)) }}
    {{- printf "%s does not trust the CA of the new pods' certificates. %s" $pod $rotate }}
  {{- else if not (include "quorate.peer.trusts" (list $new $old)) }}
    {{- printf "the new pods would not trust the CA of the certificate of %s. %s" $pod $rotate }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Not empty if the first peer accepts the certificate of the second. */}}
{{- define "quorate.peer.trusts" -}}
{{- range (last .).issuers }}
  {{- if has . (first $).trusted }}true{{ end }}
{{- end }}
{{- end }}
