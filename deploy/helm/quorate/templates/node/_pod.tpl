{{/* The template of the nodes' pods. */}}
{{- define "quorate.nodePod" -}}
{{- $node := list . "node" }}
{{- $host := eq .Values.bindAddress "::" | ternary "[::]" .Values.bindAddress }}
{{- $name := include "quorate.fullname" . -}}
metadata:
  {{- $annotations := dict "checksum/config" (sha256sum .Values.node.config) }}
  {{- include "quorate.podMetadata" (list . "node" .Values.node "node" $annotations) | nindent 2 }}
spec:
  {{- include "quorate.spreadPodSpec" $node | nindent 2 }}
  # A node exits within seconds of SIGTERM. The preStop hook waits while the cluster needs it in a rollback, however long.
  terminationGracePeriodSeconds: 315360000
  {{- include "quorate.tls.initContainers" $node | nindent 2 }}
  containers:
    - name: node
      {{- include "quorate.container" (list . .Values.node) | nindent 6 }}
      command: [quorated]
      {{- if .Values.restore }}
      # This idle node leaves the claim alone, and no one can reach it.
      args: [--data-dir=/tmp/idle, --listen=127.0.0.1:7600]
      {{- end }}
      env:
        - name: POD_NAME
          valueFrom:
            fieldRef: {fieldPath: metadata.name}
        # Empty unless Kubernetes copies the machine's zone to the pod.
        - name: QUORATE_ZONE
          valueFrom:
            fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
        - {name: QUORATE_CONFIG, value: /etc/quorate/config/node.toml}
        # A subdirectory, because the root of a volume may hold lost+found.
        - {name: QUORATE_DATA_DIR, value: /var/lib/quorate/data}
        - {name: QUORATE_LISTEN, value: "{{ $host }}:7600"}
        - {name: QUORATE_METRICS_LISTEN, value: "{{ $host }}:7680"}
        - {name: QUORATE_ADVERTISE, value: "$(POD_NAME).{{ include "quorate.nodeDomain" . }}:7600"}
        {{- if not .Values.restore }}
        - {name: QUORATE_INITIAL_MEMBERS, value: {{ include "quorate.initialMembers" . | quote }}}
        - name: QUORATE_JOIN
          valueFrom:
            configMapKeyRef: {name: {{ $name }}-node, key: join}
        - name: QUORATE_EXPECTED_MEMBERS
          valueFrom:
            configMapKeyRef: {name: {{ $name }}-members, key: expected, optional: true}
        {{- /* Left at its default of 3, this setting also suits a cluster that starts with fewer nodes. */}}
        {{- if ne (int .Values.cluster.replicas) 3 }}
        - {name: QUORATE_INITIAL_REPLICAS, value: {{ int .Values.cluster.replicas | quote }}}
        {{- end }}
        {{- with int .Values.cluster.shards }}
        - {name: QUORATE_INITIAL_SHARDS, value: {{ quote . }}}
        {{- end }}
        - {name: QUORATE_REJOIN, value: {{ quote .Values.cluster.rejoin }}}
        {{- /* `--reuse-values` brings no defaults for values that the earlier chart lacked. */}}
        {{- with dig "dnsCacheSeconds" 30 .Values.cluster | mul 1000 }}
        - {name: QUORATE_DNS_CACHE_MS, value: {{ quote . }}}
        {{- end }}
        {{- with .Values.cluster.leaderZone }}
        - {name: QUORATE_LEADER_ZONE, value: {{ quote . }}}
        {{- end }}
        {{- end }}
        {{- if eq .Values.tls.mode "disabled" }}
        - {name: QUORATE_INSECURE, value: "true"}
        {{- else }}
        - {name: QUORATE_HTTP, value: "{{ $host }}:8080"}
        - {name: QUORATE_NODE_TLS_CA, value: /etc/quorate/tls/ca.crt}
        - {name: QUORATE_NODE_TLS_CERT, value: {{ include "quorate.tls.pair" $node }}.crt}
        - {name: QUORATE_NODE_TLS_KEY, value: {{ include "quorate.tls.pair" $node }}.key}
        {{- end }}
        # For `kubectl exec POD -- quorate`.
        {{- include "quorate.clientEnv" $node | nindent 8 }}
        {{- with .Values.node.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- if not .Values.restore }}
      lifecycle:
        preStop:
          exec: {command: [quorate, hook, leave, --keep-file=/etc/quorate/members/keep]}
      {{- end }}
      ports:
        - {name: grpc, containerPort: 7600}
        - {name: metrics, containerPort: 7680}
        {{- if ne .Values.tls.mode "disabled" }}
        - {name: https, containerPort: 8080}
        {{- end }}
      # No probe depends on a quorum. The startup probe allows ten minutes for reading a large state.
      startupProbe:
        httpGet: {path: /livez, port: metrics}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 300
        terminationGracePeriodSeconds: 30
      livenessProbe:
        httpGet: {path: /livez, port: metrics}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
        terminationGracePeriodSeconds: 30
      readinessProbe:
        httpGet: {path: {{ .Values.restore | default false | ternary "/livez" "/readyz" }}, port: metrics}
        periodSeconds: 2
        timeoutSeconds: 2
      volumeMounts:
        - {name: data, mountPath: /var/lib/quorate}
        - {name: config, mountPath: /etc/quorate/config, readOnly: true}
        - {name: members, mountPath: /etc/quorate/members, readOnly: true}
        {{- if .Values.restore }}
        - {name: tmp, mountPath: /tmp}
        {{- end }}
        {{- include "quorate.tls.volumeMounts" . | nindent 8 }}
  volumes:
    - name: config
      configMap: {name: {{ $name }}-node}
    - name: members
      configMap: {name: {{ $name }}-members, optional: true}
    {{- if .Values.restore }}
    - {name: tmp, emptyDir: {}}
    {{- end }}
    {{- include "quorate.tls.volumes" $node | nindent 4 }}
{{- end }}
