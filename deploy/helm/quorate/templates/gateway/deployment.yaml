{{- if .Values.gateway.enabled }}
{{- $gateway := list . "gateway" }}
{{- $values := .Values.gateway }}
{{- $envoyConfigMap := include "quorate.envoyConfigMap" . }}
{{- $listenerSecret := include "quorate.tls.listenerSecret" . -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "quorate.metadata" (list . "gateway" "-gateway") | nindent 2 }}
spec:
  {{- if not (kindIs "invalid" $values.replicaCount) }}
  replicas: {{ int $values.replicaCount }}
  {{- end }}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels:
      {{- include "quorate.selectorLabels" $gateway | nindent 6 }}
  template:
    metadata:
      {{- include "quorate.podMetadata" (list . "gateway" $values "gateway" dict) | nindent 6 }}
    spec:
      {{- include "quorate.spreadPodSpec" $gateway | nindent 6 }}
      # A gateway that stops in an outage waits up to 45 s with Envoy's reports.
      terminationGracePeriodSeconds: 70
      {{- if not $values.tokenSecret }}
      {{- include "quorate.tls.initContainers" $gateway | nindent 6 }}
      {{- end }}
      containers:
        - name: gateway
          {{- include "quorate.container" (list . $values) | nindent 10 }}
          command: [quorate-gateway]
          env:
            {{- if $values.tokenSecret }}
            - {name: QUORATE_ENDPOINTS, value: {{ include "quorate.initialMembers" . | quote }}}
            - {name: QUORATE_TLS_CA, value: /etc/quorate/tls/ca.crt}
            - {name: QUORATE_TOKEN_FILE, value: /etc/quorate/tls/token}
            {{- else }}
            {{- include "quorate.clientEnv" $gateway | nindent 12 }}
            {{- end }}
            {{- range list "HOST" "GRPC_HOST" "DEBUG_HOST" }}
            - {name: {{ . }}, value: {{ quote $.Values.bindAddress }}}
            {{- end }}
            # Keeps serving after SIGTERM until the Service has dropped the pod.
            - {name: QUORATE_GATEWAY_SHUTDOWN_DELAY, value: 5s}
            - {name: QUORATE_GATEWAY_SERVE_JSON, value: {{ $values.envoy.serveJson | default false | quote }}}
            {{- if $values.insecure }}
            - {name: QUORATE_GATEWAY_INSECURE, value: "true"}
            {{- end }}
            {{- if $listenerSecret }}
            - {name: QUORATE_GATEWAY_TLS_CERT, value: /etc/quorate/listener/tls.crt}
            - {name: QUORATE_GATEWAY_TLS_KEY, value: /etc/quorate/listener/tls.key}
            {{- end }}
            {{- if $values.tls.clientCaSecret }}
            - {name: QUORATE_GATEWAY_TLS_CLIENT_CA, value: /etc/quorate/client-ca/ca.crt}
            {{- end }}
            {{- if $values.forwardAuthRules }}
            - {name: QUORATE_GATEWAY_RULES, value: /etc/quorate/forward-auth/rules.toml}
            {{- end }}
            {{- if $envoyConfigMap }}
            - {name: RUNTIME_ROOT, value: /etc/quorate}
            - {name: RUNTIME_SUBDIRECTORY, value: envoy}
            - {name: RUNTIME_WATCH_ROOT, value: "false"}
            - {name: RUNTIME_IGNOREDOTFILES, value: "true"}
            - {name: QUORATE_GATEWAY_RETRY_AFTER, value: "true"}
            {{- end }}
            {{- with $values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8080}
            - {name: grpc, containerPort: 8081}
            - {name: metrics, containerPort: 6070}
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A gateway stays ready during an outage of the cluster, and follows each policy's on_unavailable.
          readinessProbe:
            httpGet: {path: /healthcheck, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          volumeMounts:
            {{- if $values.tokenSecret }}
            - {name: tls, mountPath: /etc/quorate/tls, readOnly: true}
            {{- else }}
            {{- include "quorate.tls.volumeMounts" . | nindent 12 }}
            {{- end }}
            {{- if $listenerSecret }}
            - {name: listener, mountPath: /etc/quorate/listener, readOnly: true}
            {{- end }}
            {{- if $values.tls.clientCaSecret }}
            - {name: client-ca, mountPath: /etc/quorate/client-ca, readOnly: true}
            {{- end }}
            {{- if $values.forwardAuthRules }}
            - {name: forward-auth, mountPath: /etc/quorate/forward-auth, readOnly: true}
            {{- end }}
            {{- if $envoyConfigMap }}
            - {name: envoy, mountPath: /etc/quorate/envoy/config, readOnly: true}
            {{- end }}
      volumes:
        {{- if $values.tokenSecret }}
        - name: tls
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: {{ include "quorate.tls.secret" (list . "node") | quote }}
                  items: [{key: ca.crt, path: ca.crt}]
              - secret:
                  name: {{ quote $values.tokenSecret }}
                  items: [{key: token, path: token}]
        {{- else }}
        {{- include "quorate.tls.volumes" $gateway | nindent 8 }}
        {{- end }}
        {{- with $listenerSecret }}
        - name: listener
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with $values.tls.clientCaSecret }}
        - name: client-ca
          secret:
            secretName: {{ quote . }}
            items: [{key: ca.crt, path: ca.crt}]
        {{- end }}
        {{- if $values.forwardAuthRules }}
        - name: forward-auth
          configMap: {name: {{ include "quorate.fullname" . }}-forward-auth}
        {{- end }}
        {{- with $envoyConfigMap }}
        - name: envoy
          configMap: {name: {{ quote . }}}
        {{- end }}
{{- end }}
