apiVersion: v1
kind: Namespace
metadata:
  name: segue
  labels:
    pod-security.kubernetes.io/enforce: restricted
