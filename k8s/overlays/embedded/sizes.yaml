apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-catalog
spec:
  replicas: 1
  template:
    spec:
      containers:
        - name: catalog
          resources:
            requests: {cpu: 50m, memory: 256Mi}
            limits: {cpu: 1, memory: 256Mi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-router
spec:
  replicas: 1
  template:
    spec:
      containers:
        - name: router
          resources:
            requests: {cpu: 50m, memory: 256Mi}
            limits: {cpu: 1, memory: 256Mi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-ingress
spec:
  replicas: 1
  template:
    spec:
      containers:
        - name: ingress
          resources:
            requests: {cpu: 50m, memory: 512Mi}
            limits: {cpu: 1, memory: 512Mi}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: segue-worker
spec:
  template:
    spec:
      containers:
        - name: worker
          resources:
            requests: {cpu: 250m, memory: 2560Mi}
            limits: {cpu: 2, memory: 2560Mi}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 4Gi}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: segue-etcd
spec:
  template:
    spec:
      containers:
        - name: etcd
          resources:
            requests: {cpu: 50m, memory: 192Mi}
            limits: {cpu: 1, memory: 192Mi}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 2Gi}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: segue-minio
spec:
  template:
    spec:
      containers:
        - name: minio
          resources:
            requests: {cpu: 50m, memory: 640Mi}
            limits: {cpu: 1, memory: 640Mi}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
