# A pod from which to copy backups, because Quorate's image has no shell. See docs/operations/kubernetes.md.
apiVersion: v1
kind: Pod
metadata:
  name: backup-reader
spec:
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  # Only the user of the chart's `podSecurityContext` can read the backups.
  securityContext: {runAsNonRoot: true, runAsUser: 65532, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: reader
      image: busybox:1.37
      command: [sleep, "3600"]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: backup, mountPath: /backup, readOnly: true}
  volumes:
    - name: backup
      persistentVolumeClaim: {claimName: quorate-backup}
