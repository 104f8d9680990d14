apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-etcd
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-etcd}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-catalog}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-etcd-clients
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-catalog}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 2379}]
      to:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-etcd}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-minio
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-minio}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9000}]
      from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [segue-catalog, segue-worker]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-s3-clients
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [segue-catalog, segue-worker]}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 9000}]
      to:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-minio}
