# Pods in this namespace have only the connections that another policy allows. A connection between two of them needs
# a rule at each end. The kubelet's probes and `kubectl port-forward` are not affected.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-default-deny
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
---
# Any destination is allowed, because a node-local DNS cache is not a pod that a selector could match.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-dns
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-telemetry
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [segue-ingress, segue-router, segue-worker, segue-catalog, segue-etcd]}
  policyTypes: [Ingress, Egress]
  ingress:
    # Prometheus.
    - ports: [{port: 9100}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
  egress:
    # An OTLP collector.
    - ports: [{port: 4317}]
---
# The Hugging Face Hub has no fixed addresses, and a NetworkPolicy cannot name hosts.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-hub
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-worker}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 443}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-ingress
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-ingress}
  policyTypes: [Ingress, Egress]
  ingress:
    # Any client may connect, and needs an API key.
    - ports: [{port: 8000}]
  egress:
    - ports: [{port: 7000}]
      to:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [segue-router, segue-catalog]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-router
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-router}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 7000}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-ingress}
  egress:
    - ports: [{port: 7000}]
      to:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [segue-worker, segue-catalog]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-worker
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-worker}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 7000}]
      from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [segue-router, segue-worker]}
  egress:
    - ports: [{port: 7000}]
      to:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [segue-worker, segue-catalog]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-catalog
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-catalog}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7000}]
      from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [segue-ingress, segue-router, segue-worker]}
