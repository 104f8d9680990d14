# Model folders: written by the workers (a model is downloaded or converted once), read by the ingresses (the
# tokenizer). Workers on several nodes need a storage class that mounts it on all of them.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: segue-models
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 10Gi
