# A CA for this namespace alone: anyone who can get a certificate from it can take any role (SECURITY.md), so do not
# substitute a shared ClusterIssuer. By default, the roles' certificates last 90 days and are renewed after 60.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: segue-self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-ca
spec:
  secretName: segue-ca
  commonName: Segue CA
  isCA: true
  duration: 87600h
  # With a new key, pods would distrust each other until every certificate had been renewed.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {name: segue-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: segue-ca
spec:
  ca:
    secretName: segue-ca
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-ingress
spec:
  secretName: segue-ingress-tls
  commonName: ingress
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {name: segue-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-router
spec:
  secretName: segue-router-tls
  commonName: router
  dnsNames: [segue-router]
  usages: [digital signature, client auth, server auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {name: segue-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-worker
spec:
  secretName: segue-worker-tls
  commonName: worker
  dnsNames: [segue-worker]
  usages: [digital signature, client auth, server auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {name: segue-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-catalog
spec:
  secretName: segue-catalog-tls
  commonName: catalog
  dnsNames: [segue-catalog]
  usages: [digital signature, client auth, server auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {name: segue-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-operator
spec:
  secretName: segue-operator-tls
  commonName: operator
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {name: segue-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-viewer
spec:
  secretName: segue-viewer-tls
  commonName: viewer
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {name: segue-ca}
