# The output folder. Shared by all pods, because any worker may host rank 0, which writes the checkpoints.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: m2t-runs
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 200Gi
---
# The images. README.md says how they get there.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: m2t-data
spec:
  accessModes: [ReadOnlyMany]
  resources:
    requests:
      storage: 200Gi
---
# The coordinator's journal, certificate and tokens. Workers do not mount it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: m2t-state
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 1Gi
