# Workers download models to this volume, and ingresses read the tokenizers from it.
# On a cluster with several nodes, it needs a storage class that supports ReadWriteMany.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: segue-models
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 10Gi
