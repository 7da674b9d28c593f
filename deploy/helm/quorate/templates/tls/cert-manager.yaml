{{- if eq .Values.tls.mode "certManager" }}
{{- $name := include "quorate.fullname" . }}
{{- $values := .Values.tls.certManager }}
{{- $issuerRef := $values.issuerRef | default (dict "name" (print $name "-ca") "kind" "Issuer") }}
{{- if not $values.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "quorate.metadata" (list . "tls" "-self-signed") | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "quorate.metadata" (list . "tls" "-issuer") | nindent 2 }}
spec:
  secretName: {{ $name }}-issuer
  issuerRef: {name: {{ $name }}-self-signed, kind: Issuer}
  isCA: true
  commonName: Quorate CA
  duration: 87600h
  # A new key would invalidate all certificates at once.
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "quorate.metadata" (list . "tls" "-ca") | nindent 2 }}
spec:
  ca: {secretName: {{ $name }}-issuer}
{{- end }}
{{- $needed := dict
  "node" true
  "gateway" (and .Values.gateway.enabled (not .Values.gateway.tokenSecret))
  "policies" true
  "backup" .Values.backup.enabled
}}
{{- range $component, $isNeeded := $needed }}
{{- if $isNeeded }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "quorate.metadata" (list $ "tls" (print "-" $component)) | nindent 2 }}
spec:
  secretName: {{ include "quorate.tls.secret" (list $ $component) }}
  issuerRef: {{ toJson $issuerRef }}
  duration: {{ $values.duration }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  commonName: {{ $component }}
  subject:
    organizationalUnits: [quorate-{{ include "quorate.tls.role" $component }}]
  {{- if eq $component "node" }}
  dnsNames: {{ include "quorate.tls.nodeHosts" $ | splitList "," | toJson }}
  usages: [digital signature, server auth, client auth]
  {{- else }}
  usages: [digital signature, client auth]
  {{- end }}
  # Some issuers drop the organizational unit, so a URI states the role too.
  uris:
    - quorate:role:{{ include "quorate.tls.role" $component }}
  {{- if eq $component "gateway" }}
    {{- range $.Values.gateway.allowedPolicies }}
    - {{ print "quorate:policy:" . | quote }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
{{- if and (include "quorate.tls.listenerSecret" .) (not .Values.gateway.tls.secret) }}
---
# This certificate has no role, so it grants nothing in the cluster.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "quorate.metadata" (list . "tls" "-gateway-listener") | nindent 2 }}
spec:
  secretName: {{ include "quorate.tls.listenerSecret" . }}
  issuerRef: {{ toJson $issuerRef }}
  duration: {{ $values.duration }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  commonName: {{ $name }}-gateway
  dnsNames: {{ include "quorate.serviceHosts" (list . "-gateway") | splitList "," | toJson }}
  usages: [digital signature, server auth]
{{- end }}
{{- end }}
