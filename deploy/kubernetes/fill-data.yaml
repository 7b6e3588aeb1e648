# A pod through which `tar` fills the claim m2t-data. README.md has the commands; kustomization.yaml leaves it out.
apiVersion: v1
kind: Pod
metadata:
  name: m2t-fill-data
  namespace: m2t
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 7117
    runAsGroup: 7117
    fsGroup: 7117
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: fill
      image: docker.io/library/debian:bookworm-slim
      command: [sleep, infinity]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /data}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: m2t-data}
