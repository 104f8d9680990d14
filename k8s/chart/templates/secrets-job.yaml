{{- define "segue.secrets.pod" -}}
metadata:
  labels:
    app.kubernetes.io/part-of: segue
    app.kubernetes.io/name: segue-secrets
spec:
  {{- include "segue.podDefaults" (list . .Values.placement) | nindent 2 }}
  serviceAccountName: segue-secrets
  restartPolicy: Never
  containers:
    - name: secrets
      image: {{ include "segue.image" (list . "catalog") }}
      {{- include "segue.containerDefaults" . | nindent 6 }}
      command: [python, -m, segue.secrets]
      resources:
        requests: {cpu: 100m}
        limits: {cpu: 1, memory: 128Mi}
{{- end -}}

{{- if eq .Values.secrets "job" }}
{{- if or .Values.etcd.endpoint .Values.s3.endpoint }}
{{- fail "`secrets: job` makes credentials only for the bundled stores; with etcd.endpoint or s3.endpoint, choose `cert-manager` or `manual`" }}
{{- end }}
{{- $pod := include "segue.secrets.pod" . -}}
# Creates the missing Secrets, for which the other pods wait. A Job's pod cannot be changed, so its hash is in the name.
apiVersion: batch/v1
kind: Job
metadata: {{- include "segue.metadata" (list . (print "segue-secrets-" (sha256sum $pod | trunc 8))) | nindent 2 }}
    app.kubernetes.io/name: segue-secrets
spec:
  template: {{- nindent 4 $pod }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "segue.metadata" (list . "segue-secrets") | nindent 2 }}
---
# The Job cannot change or delete a Secret. RBAC cannot limit `create` to certain names.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "segue.metadata" (list . "segue-secrets") | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
    resourceNames:
      [segue-tenant, segue-keys, segue-api-key, segue-root-s3, segue-catalog-s3, segue-worker-s3,
       segue-ca, segue-ingress-tls, segue-router-tls, segue-worker-tls, segue-catalog-tls, segue-minio-tls,
       segue-operator-tls, segue-viewer-tls, segue-etcd-ca, segue-etcd-tls, segue-etcd-client-tls]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "segue.metadata" (list . "segue-secrets") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: segue-secrets}
subjects:
  - {kind: ServiceAccount, name: segue-secrets, namespace: {{ quote .Release.Namespace }}}
---
# Policies see the port behind the API server's Service, which depends on the distribution.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "segue.metadata" (list . "segue-secrets") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-secrets}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 443}, {port: 6443}, {port: 8443}, {port: 16443}]
{{- end }}
