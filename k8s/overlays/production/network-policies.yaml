# Add `to` with your stores' addresses to narrow these rules, and change the ports if yours differ.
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
    # S3, and STS for web identity.
    - ports: [{port: 443}]
    # The EKS Pod Identity agent. The node's own credentials, at 169.254.169.254, stay out of reach.
    - ports: [{port: 80}]
      to:
        - ipBlock: {cidr: 169.254.170.23/32}
