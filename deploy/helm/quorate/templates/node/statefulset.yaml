{{- $node := list . "node" }}
{{- $host := eq .Values.bindAddress "::" | ternary "[::]" .Values.bindAddress }}
{{- $name := include "quorate.fullname" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "quorate.metadata" (list . "node" "") | nindent 2 }}
spec:
  serviceName: {{ $name }}-headless
  replicas: {{ int .Values.replicaCount }}
  # No node is ready before the cluster has formed, so all must start at once. Updates still replace one at a time.
  podManagementPolicy: Parallel
  minReadySeconds: {{ int .Values.node.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "quorate.selectorLabels" $node | nindent 6 }}
  template:
    metadata:
      {{- $annotations := dict "checksum/config" (sha256sum .Values.node.config) }}
      {{- include "quorate.podMetadata" (list . "node" .Values.node $annotations) | nindent 6 }}
    spec:
      {{- include "quorate.podSpec" (list . .Values.node) | nindent 6 }}
      {{- include "quorate.spread" $node | nindent 6 }}
      # On SIGTERM, a node transfers its leaderships before it exits.
      terminationGracePeriodSeconds: 30
      {{- include "quorate.tls.initContainers" $node | nindent 6 }}
      containers:
        - name: node
          {{- include "quorate.container" (list . .Values.node) | nindent 10 }}
          command: [quorated]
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
            - {name: QUORATE_INITIAL_MEMBERS, value: {{ include "quorate.initialMembers" . | quote }}}
            - name: QUORATE_JOIN
              valueFrom:
                configMapKeyRef: {name: {{ $name }}-node, key: join}
            {{- /* Left at its default of 3, this setting also suits a cluster that starts with fewer nodes. */}}
            {{- if ne (int .Values.cluster.replicas) 3 }}
            - {name: QUORATE_INITIAL_REPLICAS, value: {{ int .Values.cluster.replicas | quote }}}
            {{- end }}
            {{- with int .Values.cluster.shards }}
            - {name: QUORATE_INITIAL_SHARDS, value: {{ quote . }}}
            {{- end }}
            - {name: QUORATE_REJOIN, value: {{ quote .Values.cluster.rejoin }}}
            {{- if eq .Values.tls.mode "disabled" }}
            - {name: QUORATE_INSECURE, value: "true"}
            {{- else }}
            - {name: QUORATE_NODE_TLS_CA, value: /etc/quorate/tls/ca.crt}
            - {name: QUORATE_NODE_TLS_CERT, value: {{ include "quorate.tls.pair" $node }}.crt}
            - {name: QUORATE_NODE_TLS_KEY, value: {{ include "quorate.tls.pair" $node }}.key}
            {{- end }}
            # For `kubectl exec POD -- quorate`.
            {{- include "quorate.clientEnv" $node | nindent 12 }}
            {{- with .Values.node.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 7600}
            - {name: metrics, containerPort: 7680}
          # No probe depends on a quorum. The startup probe allows ten minutes for reading a large state.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            - {name: config, mountPath: /etc/quorate/config, readOnly: true}
            {{- include "quorate.tls.volumeMounts" . | nindent 12 }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}-node}
        {{- include "quorate.tls.volumes" $node | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.node.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.node.persistence.size }}}
