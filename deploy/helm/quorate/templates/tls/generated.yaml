{{- /*
An upgrade reads these Secrets back, and so keeps them. `helm template` cannot, and makes new ones each time. Those are
immutable, so that applying its output again fails instead of replacing the CA of a running cluster. The others are not,
because a kubelet never rereads an immutable Secret: after a reinstall, it could give new pods the previous CA.
*/}}
{{- define "quorate.tls.isImmutable" }}
{{- $existing := last . }}
{{- if $existing }}{{ $existing.immutable | default false }}
{{- else }}{{ include "quorate.hasLookup" (first .) | empty }}
{{- end }}
{{- end }}
{{- /*
Not empty if a node's pod or its template mounts a Secret. Takes the root context and the Secret's name.
*/}}
{{- define "quorate.tls.isMounted" }}
{{- $namespace := (first .).Release.Namespace }}
{{- $name := include "quorate.fullname" (first .) }}
{{- $current := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $volumes := dig "spec" "template" "spec" "volumes" list $current }}
{{- range until (dig "spec" "replicas" 0 $current | int) }}
{{- $volumes = concat $volumes (lookup "v1" "Pod" $namespace (printf "%s-%d" $name .) | dig "spec" "volumes" list) }}
{{- end }}
{{- range $volumes }}
{{- if eq (dig "secret" "secretName" "" .) (last $) }}true{{ end }}
{{- end }}
{{- end }}
{{- $caSecret := print (include "quorate.fullname" .) "-ca" }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $caSecret }}
{{- $isNeeded := and (eq .Values.tls.mode "generated") (not .Values.tls.generated.caSecret) }}
{{- /* The upgrade that leaves this CA keeps it: the old pods need it to restart, and so does the hook of a rollback. */}}
{{- $isOwn := eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $existing) .Release.Name }}
{{- $isOwn = and $isOwn (eq (dig "metadata" "labels" "app.kubernetes.io/component" "" $existing) "tls") }}
{{- if or $isNeeded (and $isOwn (include "quorate.tls.isMounted" (list . $caSecret))) }}
{{- $data := $existing.data }}
{{- if not $data }}
{{- /* Ed25519 is the only kind of key that Helm writes as PKCS#8, which `quorate cert` needs. */}}
{{- $ca := genCAWithKey "Quorate CA" 3650 (genPrivateKey "ed25519") }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "ca.key" (b64enc $ca.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "quorate.metadata" (list . "tls" "-ca") | nindent 2 }}
immutable: {{ include "quorate.tls.isImmutable" (list . $existing) }}
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
{{- $listenerSecret := include "quorate.tls.listenerSecret" . }}
{{- if and $listenerSecret (not .Values.gateway.tls.secret) (ne .Values.tls.mode "certManager") }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $listenerSecret }}
{{- $data := $existing.data }}
{{- if not $data }}
{{- /* This CA signs one certificate, and its key is discarded. RSA works with every proxy. */}}
{{- $ca := genCA "Quorate gateway CA" 3650 }}
{{- $hosts := include "quorate.serviceHosts" (list . "-gateway") | splitList "," | compact }}
{{- $pair := genSignedCert (first $hosts) nil $hosts 3650 $ca }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $pair.Cert) "tls.key" (b64enc $pair.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "quorate.metadata" (list . "tls" "-gateway-listener") | nindent 2 }}
type: kubernetes.io/tls
immutable: {{ include "quorate.tls.isImmutable" (list . $existing) }}
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
