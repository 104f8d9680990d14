{{- if eq .Values.secrets "cert-manager" }}
{{- if not (and .Values.etcd.endpoint .Values.s3.endpoint) }}
{{- fail "`secrets: cert-manager` does not cover the bundled stores; set etcd.endpoint and s3.endpoint, or choose `job` or `manual`" }}
{{- end -}}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {{- include "segue.metadata" (list . "segue-self-signed") | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "segue.metadata" (list . "segue-ca") | nindent 2 }}
spec:
  secretName: segue-ca
  commonName: Segue CA
  isCA: true
  duration: 87600h
  # With a new key, pods would distrust each other until every certificate had been renewed.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {name: segue-self-signed}
---
# A CA for this namespace alone: anyone who can get a certificate from it can take any role (SECURITY.md), so do not
# substitute a shared ClusterIssuer. By default, the roles' certificates last 90 days and are renewed after 60.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {{- include "segue.metadata" (list . "segue-ca") | nindent 2 }}
spec:
  ca: {secretName: segue-ca}
{{- range $role := list "ingress" "router" "worker" "catalog" "operator" "viewer" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "segue.metadata" (list $ (print "segue-" $role)) | nindent 2 }}
spec:
  secretName: segue-{{ $role }}-tls
  commonName: {{ $role }}
  {{- if has $role (list "router" "worker" "catalog") }}
  dnsNames: [segue-{{ $role }}]
  usages: [digital signature, client auth, server auth]
  {{- else }}
  usages: [digital signature, client auth]
  {{- end }}
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {name: segue-ca}
{{- end }}
{{- end }}
