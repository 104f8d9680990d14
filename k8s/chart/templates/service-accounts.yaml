{{- range $service := list "catalog" "worker" }}
---
# Bind a cloud role for the bucket to this account. It has no permissions in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "segue.metadata" (list $ (print "segue-" $service)) | nindent 2 }}
  {{- with get $.Values.serviceAccountAnnotations $service }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
