{{- define "segue.catalog.wiring" -}}
serviceAccountName: segue-catalog
settings:
  {{- include "segue.s3Settings" (list . "catalog") | nindent 2 }}
  etcd_endpoint: {{ .Values.etcd.endpoint | default "segue-etcd:2379" | quote }}
{{- if not .Values.s3.endpoint }}
  # The rest is for an overshoot of 10 %, responses, decisions, bundles, and the space that MinIO keeps free.
  cache_budget_bytes: "{{ div (mul (include "segue.bytes" .Values.minio.storage) 60) 100 }}"
{{- end }}
{{- if not .Values.etcd.endpoint }}
  etcd_quota_bytes: "{{ include "segue.etcdQuota" . }}"
{{- end }}
{{- if or .Values.etcd.tls (not .Values.etcd.endpoint) }}
  etcd_cert_file: /etc/segue/etcd/tls.crt
  etcd_key_file: /etc/segue/etcd/tls.key
  etcd_ca_file: /etc/segue/etcd/ca.crt
volumes:
  - {name: etcd-tls, secret: {secretName: segue-etcd-client-tls, defaultMode: 0440}}
volumeMounts:
  - {name: etcd-tls, mountPath: /etc/segue/etcd, readOnly: true}
{{- end }}
{{- end -}}

{{ include "segue.deployment" (list . "catalog") }}
---
# The catalog's state is in etcd, so any replica can serve any call.
apiVersion: v1
kind: Service
metadata: {{- include "segue.metadata" (list . "segue-catalog") | nindent 2 }}
spec:
  selector: {app.kubernetes.io/name: segue-catalog}
  ports:
    - {name: grpc, port: 7000, targetPort: grpc, appProtocol: tls}
