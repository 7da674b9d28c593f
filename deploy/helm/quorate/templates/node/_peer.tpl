{{/*
Describes a node as its peers see it, in JSON:

  tls        off, optional or required
  address    its address, with a variable for the pod's name
  secret     the Secret with its ca.crt
  trusted    the IDs of the CAs that it trusts; absent if they are unknown
  issuers    the IDs of the CAs that may have signed its certificate
  isMissing  the Secret has no ca.crt
  hasNewCa   the upgrade creates its CA
*/}}

{{/* Takes the root context, a pod or its template, and the text of node.toml. */}}
{{- define "quorate.peer" -}}
{{- $pod := index . 1 }}
{{- $env := dict }}
{{- range $pod.spec.containers }}
  {{- if eq .name "node" }}
    {{- range .env }}
      {{- $_ := set $env .name (.value | default "") }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $peer := dict "tls" "off" }}
{{- range $pod.spec.volumes }}
  {{- if and (eq .name "tls") .secret }}
    {{- /* An earlier node.toml, or a variable from a reference, is unknown. `optional` conflicts with neither other value. */}}
    {{- $isOptional := regexMatch `(?m)^\s*["']?auth["']?\s*=\s*["']+optional["']` (last $) }}
    {{- $isOptional = or $isOptional (ne (dig "metadata" "annotations" "checksum/config" "" $pod) (sha256sum (last $))) }}
    {{- if hasKey $env "QUORATE_AUTH" }}
      {{- $isOptional = ne $env.QUORATE_AUTH "required" }}
    {{- end }}
    {{- $data := (lookup "v1" "Secret" (first $).Release.Namespace .secret.secretName).data | default dict }}
    {{- /* In the mode `generated`, the node mounts only ca.crt, and ca.key signs its certificate. */}}
    {{- $files := pick $data "ca.crt" (empty .secret.items | ternary "tls.crt" "ca.key") }}
    {{- $peer = include "quorate.peer.authorities" $files | fromJson }}
    {{- $_ := set $peer "tls" (ternary "optional" "required" $isOptional) }}
    {{- $_ := set $peer "address" $env.QUORATE_ADVERTISE }}
    {{- $_ := set $peer "secret" .secret.secretName }}
    {{- $_ := set $peer "isMissing" (not (get $data "ca.crt")) }}
  {{- end }}
{{- end }}
{{- toJson $peer }}
{{- end }}

{{/* Like quorate.peer, with the Secrets that the upgrade will create or change. Takes the root context and the template. */}}
{{- define "quorate.peer.upgraded" -}}
{{- $ := first . }}
{{- $namespace := $.Release.Namespace }}
{{- $peer := include "quorate.peer" (list $ (last .) $.Values.node.config) | fromJson }}
{{- if and (eq $.Values.tls.mode "generated") (not $.Values.tls.generated.caSecret) $peer.isMissing }}
  {{- $_ := set $peer "hasNewCa" true }}
{{- else if eq $.Values.tls.mode "certManager" }}
  {{- $name := include "quorate.fullname" $ }}
  {{- $own := $.Values.tls.certManager.issuerRef }}
  {{- $issuer := merge (dict) ($own | default dict) (dict "name" (print $name "-ca") "kind" "Issuer" "group" "cert-manager.io") }}
  {{- /* cert-manager keeps a certificate as long as its issuer stays the same. */}}
  {{- $isKept := not $peer.isMissing }}
  {{- $annotations := dig "metadata" "annotations" dict (lookup "v1" "Secret" $namespace $peer.secret) }}
  {{- range $field, $value := $issuer }}
    {{- $isKept = and $isKept (has (get $annotations (print "cert-manager.io/issuer-" $field)) (list "" $value)) }}
  {{- end }}
  {{- if not $isKept }}
    {{- $caSecret := empty $own | ternary (print $name "-issuer") "" }}
    {{- if and $own (eq $issuer.kind "Issuer") (eq $issuer.group "cert-manager.io") ($.Capabilities.APIVersions.Has "cert-manager.io/v1") }}
      {{- $caSecret = dig "spec" "ca" "secretName" "" (lookup "cert-manager.io/v1" "Issuer" $namespace $issuer.name) }}
    {{- end }}
    {{- $data := dict }}
    {{- with $caSecret }}
      {{- $data = (lookup "v1" "Secret" $namespace .).data | default dict }}
    {{- end }}
    {{- $authorities := include "quorate.peer.authorities" (dict "ca.crt" (get $data "ca.crt" | default (get $data "tls.crt"))) }}
    {{- $peer = merge (fromJson $authorities) (pick $peer "tls" "address" "secret") }}
    {{- $_ := set $peer "hasNewCa" (and (not $own) (not $data)) }}
  {{- end }}
{{- end }}
{{- toJson $peer }}
{{- end }}

{{/*
The fields `trusted` and `issuers`. Takes a Secret's data: ca.crt, and perhaps tls.crt or ca.key.

Helm cannot parse a certificate, so this searches the DER in hex for two extensions. A CA's ID is its subject key
identifier (OID 55 1d 0e), which the certificates that it signs repeat as their authority key identifier (55 1d 23). If
either is absent, any of the node's own CAs may be the issuer.
*/}}
{{- define "quorate.peer.authorities" -}}
{{- $trusted := list }}
{{- $issuers := list }}
{{- $areIdentified := true }}
{{- /* An ECDSA key ends with its public key, which tells its certificate from the others in ca.crt. */}}
{{- $publicKey := include "quorate.peer.blocks" (get . "ca.key") | fromJsonArray | join "" | trunc -64 }}
{{- range include "quorate.peer.blocks" (get . "ca.crt") | fromJsonArray }}
  {{- $id := regexFind "0603551d0e04160414.{40}" . | trunc -40 }}
  {{- $areIdentified = and $areIdentified $id }}
  {{- $trusted = append $trusted ($id | default (sha256sum .)) }}
  {{- if and $publicKey (contains $publicKey .) }}
    {{- $issuers = append $issuers (last $trusted) }}
  {{- end }}
{{- end }}
{{- range include "quorate.peer.blocks" (get . "tls.crt") | fromJsonArray }}
  {{- $id := regexFind "0603551d2304(81)?..30(81)?..8014.{40}" . | trunc -40 }}
  {{- $areIdentified = and $areIdentified $id }}
  {{- $issuers = append $issuers $id }}
{{- end }}
{{- if $trusted }}
  {{- toJson (dict "trusted" $trusted "issuers" (and $areIdentified $issuers | default $trusted)) }}
{{- else }}
  {{- toJson dict }}
{{- end }}
{{- end }}

{{/* The blocks of a PEM file in Base64, as a JSON list of their DER in hex. */}}
{{- define "quorate.peer.blocks" -}}
{{- $blocks := list }}
{{- range regexFindAll "-----BEGIN [A-Z ]+-----[^-]+" (b64dec .) -1 }}
  {{- $der := splitList "-----" . | last | nospace | b64dec }}
  {{- $blocks = append $blocks (printf "%x" $der) }}
{{- end }}
{{- toJson $blocks }}
{{- end }}
