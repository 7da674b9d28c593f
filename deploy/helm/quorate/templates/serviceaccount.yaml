# No pod calls the Kubernetes API, so this account has no rights.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "quorate.metadata" (list . "node" "") | nindent 2 }}
automountServiceAccountToken: false
