# Generated from the Helm chart's production preset. To change it, render the chart with your values.
---
# Source: segue/templates/namespace.yaml
apiVersion: v1
kind: Namespace
metadata:
  name: "segue"
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
# Source: segue/templates/network-policies.yaml
# Pods in this namespace have only the connections that another policy allows. A connection between two of them needs
# a rule at each end. The kubelet's probes and `kubectl port-forward` are not affected.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-default-deny
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
---
# Source: segue/templates/network-policies.yaml
# Any destination is allowed, because a node-local DNS cache is not a pod that a selector could match.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-dns
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    # Policies see the port behind the DNS Service, and OpenShift's is another.
    - ports: [{port: 5353, protocol: UDP}, {port: 5353, protocol: TCP}]
      to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: openshift-dns}
---
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-telemetry
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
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
            matchLabels: {kubernetes.io/metadata.name: "monitoring"}
  egress:
    # An OTLP collector.
    - ports: [{port: 4317}]
---
# Source: segue/templates/network-policies.yaml
# The Hugging Face Hub has no fixed addresses, and a NetworkPolicy cannot name hosts.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-hub
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-worker}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 443}]
---
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-ingress
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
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
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-router
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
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
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-worker
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-worker}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 7000}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-router}
    # Workers read each other's KV cache.
    - ports: [{port: 7001}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-worker}
  egress:
    - ports: [{port: 7000}]
      to:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-catalog}
    - ports: [{port: 7001}]
      to:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: segue-worker}
---
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-catalog
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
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
---
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-etcd-clients
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: segue-catalog}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 2379}]
---
# Source: segue/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: segue-s3-clients
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [segue-catalog, segue-worker]}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 443}]
    # STS, for web identity.
    - ports: [{port: 443}]
    # The EKS Pod Identity agent. This does not open the node's own credentials, at 169.254.169.254.
    - ports: [{port: 80}]
      to:
        - ipBlock: {cidr: 169.254.170.23/32}
        - ipBlock: {cidr: "fd00:ec2::23/128"}
---
# Source: segue/templates/catalog.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: segue-catalog
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-catalog
---
# Source: segue/templates/ingress.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: segue-ingress
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-ingress
---
# Source: segue/templates/router.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: segue-router
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-router
---
# Source: segue/templates/workers.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: segue-worker-qwen
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
    app.kubernetes.io/name: segue-worker
    segue/model: "qwen"
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-worker
      segue/model: qwen
---
# Source: segue/templates/service-accounts.yaml
# Bind a cloud role for the bucket to this account. It has no permissions in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: segue-catalog
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
---
# Source: segue/templates/service-accounts.yaml
# Bind a cloud role for the bucket to this account. It has no permissions in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: segue-worker
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
---
# Source: segue/templates/monitoring.yaml
# Grafana's sidecar loads the ConfigMaps that have this label.
apiVersion: v1
kind: ConfigMap
metadata:
  name: segue-grafana-dashboard
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
    grafana_dashboard: "1"
data:
  segue.json: |
    {
      "uid": "segue",
      "title": "Segue",
      "tags": ["segue"],
      "schemaVersion": 39,
      "graphTooltip": 1,
      "refresh": "30s",
      "time": {"from": "now-1h", "to": "now"},
      "templating": {
        "list": [
          {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"},
          {
            "name": "namespace",
            "label": "Namespace",
            "type": "query",
            "datasource": {"type": "prometheus", "uid": "${datasource}"},
            "query": "label_values(segue_router_workers, namespace)",
            "refresh": 2,
            "includeAll": true,
            "allValue": ".*",
            "current": {"text": "All", "value": "$__all"}
          }
        ]
      },
      "panels": [
        {
          "id": 1,
          "type": "stat",
          "title": "Workers",
          "description": "Live workers, according to the router that sees the fewest.",
          "gridPos": {"x": 0, "y": 0, "w": 4, "h": 4},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0, "color": {"mode": "fixed", "fixedColor": "text"}}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "min(segue_router_workers{namespace=~\"$namespace\"})"}
          ]
        },
        {
          "id": 2,
          "type": "stat",
          "title": "Requests",
          "description": "API requests per second.",
          "gridPos": {"x": 4, "y": 0, "w": 4, "h": 4},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "reqps", "min": 0, "color": {"mode": "fixed", "fixedColor": "text"}}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum(rate(segue_ingress_requests_total{namespace=~\"$namespace\", endpoint=~\"/v1/.+\"}[$__rate_interval]))"}
          ]
        },
        {
          "id": 3,
          "type": "stat",
          "title": "Server errors",
          "description": "Share of API requests that ended with a 5xx error, including streams that broke after status 200.",
          "gridPos": {"x": 8, "y": 0, "w": 4, "h": 4},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "percentunit", "min": 0, "color": {"mode": "fixed", "fixedColor": "text"}}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "(sum(rate(segue_ingress_requests_total{namespace=~\"$namespace\", endpoint=~\"/v1/.+\", code=~\"5..\"}[$__rate_interval])) or vector(0)) / sum(rate(segue_ingress_requests_total{namespace=~\"$namespace\", endpoint=~\"/v1/.+\"}[$__rate_interval]))"}
          ]
        },
        {
          "id": 4,
          "type": "stat",
          "title": "TTFT p95",
          "description": "Time to first token of the slowest model, including the wait in queues.",
          "gridPos": {"x": 12, "y": 0, "w": 4, "h": 4},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "s", "min": 0, "color": {"mode": "fixed", "fixedColor": "text"}}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "max(histogram_quantile(0.95, sum by (model_name, le) (rate(segue_ingress_time_to_first_token_seconds_bucket{namespace=~\"$namespace\"}[$__rate_interval]))))"}
          ]
        },
        {
          "id": 5,
          "type": "stat",
          "title": "Waiting",
          "description": "Requests that wait at a router or on a worker.",
          "gridPos": {"x": 16, "y": 0, "w": 4, "h": 4},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0, "color": {"mode": "fixed", "fixedColor": "text"}}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum(segue_router_num_requests_waiting{namespace=~\"$namespace\"}) + (sum(segue_worker_num_requests_waiting{namespace=~\"$namespace\"}) or vector(0))"}
          ]
        },
        {
          "id": 6,
          "type": "stat",
          "title": "Cache hit rate",
          "description": "Share of prompt tokens that were not computed again.",
          "gridPos": {"x": 20, "y": 0, "w": 4, "h": 4},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "percentunit", "min": 0, "color": {"mode": "fixed", "fixedColor": "text"}}, "overrides": []},
          "targets": [
            {"refId": "A", "expr": "sum(rate(segue_ingress_prompt_tokens_cached_total{namespace=~\"$namespace\"}[$__rate_interval])) / sum(rate(segue_ingress_prompt_tokens_total{namespace=~\"$namespace\"}[$__rate_interval]))"}
          ]
        },
        {"id": 7, "type": "row", "title": "Traffic", "collapsed": false, "gridPos": {"x": 0, "y": 4, "w": 24, "h": 1}},
        {
          "id": 8,
          "type": "timeseries",
          "title": "Requests by endpoint",
          "description": "Counted when they end.",
          "gridPos": {"x": 0, "y": 5, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "reqps", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{endpoint}}", "expr": "sum by (endpoint) (rate(segue_ingress_requests_total{namespace=~\"$namespace\", endpoint=~\"/v1/.+\"}[$__rate_interval]))"}
          ]
        },
        {
          "id": 9,
          "type": "timeseries",
          "title": "Errors by status",
          "description": "429 is overload or a tenant's limit, and 499 is a client that disconnected. Empty until the first error.",
          "gridPos": {"x": 8, "y": 5, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "reqps", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{code}} {{model_name}}", "expr": "sum by (code, model_name) (rate(segue_ingress_requests_total{namespace=~\"$namespace\", endpoint=~\"/v1/.+\", code=~\"[45]..\"}[$__rate_interval]))"}
          ]
        },
        {
          "id": 10,
          "type": "timeseries",
          "title": "Tokens per second",
          "description": "Counted when a request ends.",
          "gridPos": {"x": 16, "y": 5, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "short", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{model_name}} prompt", "expr": "sum by (model_name) (rate(segue_ingress_prompt_tokens_total{namespace=~\"$namespace\"}[$__rate_interval]))"},
            {"refId": "B", "legendFormat": "{{model_name}} cached", "expr": "sum by (model_name) (rate(segue_ingress_prompt_tokens_cached_total{namespace=~\"$namespace\"}[$__rate_interval]))"},
            {"refId": "C", "legendFormat": "{{model_name}} generated", "expr": "sum by (model_name) (rate(segue_ingress_generation_tokens_total{namespace=~\"$namespace\"}[$__rate_interval]))"}
          ]
        },
        {"id": 11, "type": "row", "title": "Latency and queues", "collapsed": false, "gridPos": {"x": 0, "y": 13, "w": 24, "h": 1}},
        {
          "id": 12,
          "type": "timeseries",
          "title": "Time to first token",
          "description": "Measured at the ingress, including the wait in queues.",
          "gridPos": {"x": 0, "y": 14, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "s", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{model_name}} p50", "expr": "histogram_quantile(0.5, sum by (model_name, le) (rate(segue_ingress_time_to_first_token_seconds_bucket{namespace=~\"$namespace\"}[$__rate_interval])))"},
            {"refId": "B", "legendFormat": "{{model_name}} p95", "expr": "histogram_quantile(0.95, sum by (model_name, le) (rate(segue_ingress_time_to_first_token_seconds_bucket{namespace=~\"$namespace\"}[$__rate_interval])))"},
            {"refId": "C", "legendFormat": "{{model_name}} p99", "expr": "histogram_quantile(0.99, sum by (model_name, le) (rate(segue_ingress_time_to_first_token_seconds_bucket{namespace=~\"$namespace\"}[$__rate_interval])))"}
          ]
        },
        {
          "id": 13,
          "type": "timeseries",
          "title": "Time between tokens",
          "description": "Long prefills and resumed streams raise the upper percentiles.",
          "gridPos": {"x": 8, "y": 14, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "s", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{model_name}} p50", "expr": "histogram_quantile(0.5, sum by (model_name, le) (rate(segue_ingress_inter_token_latency_seconds_bucket{namespace=~\"$namespace\"}[$__rate_interval])))"},
            {"refId": "B", "legendFormat": "{{model_name}} p95", "expr": "histogram_quantile(0.95, sum by (model_name, le) (rate(segue_ingress_inter_token_latency_seconds_bucket{namespace=~\"$namespace\"}[$__rate_interval])))"},
            {"refId": "C", "legendFormat": "{{model_name}} p99", "expr": "histogram_quantile(0.99, sum by (model_name, le) (rate(segue_ingress_inter_token_latency_seconds_bucket{namespace=~\"$namespace\"}[$__rate_interval])))"}
          ]
        },
        {
          "id": 14,
          "type": "timeseries",
          "title": "Queues",
          "description": "Requests wait at a router mostly because the workers are full or absent, and on a worker for a lane.",
          "gridPos": {"x": 16, "y": 14, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "at routers", "expr": "sum(segue_router_num_requests_waiting{namespace=~\"$namespace\"})"},
            {"refId": "B", "legendFormat": "on workers", "expr": "sum(segue_worker_num_requests_waiting{namespace=~\"$namespace\"})"}
          ]
        },
        {"id": 15, "type": "row", "title": "KV cache", "collapsed": false, "gridPos": {"x": 0, "y": 22, "w": 24, "h": 1}},
        {
          "id": 16,
          "type": "timeseries",
          "title": "KV cache usage",
          "description": "Device pages that requests hold, in each worker's fullest layer group. Cached prefixes that can be evicted count as free.",
          "gridPos": {"x": 0, "y": 23, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "percentunit", "min": 0, "max": 1}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{pod}} {{instance}}", "expr": "max by (instance, pod) (segue_worker_kv_cache_usage_perc{namespace=~\"$namespace\"})"}
          ]
        },
        {
          "id": 17,
          "type": "timeseries",
          "title": "Hit rate by tier",
          "description": "Share of prompt tokens reused from each tier. gpu is device memory, also on CPU workers. The rest was computed.",
          "gridPos": {"x": 8, "y": 23, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "percentunit", "min": 0, "max": 1, "custom": {"fillOpacity": 40, "stacking": {"mode": "normal"}}}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{tier}}", "expr": "sum by (tier) (rate(segue_ingress_prompt_tokens_cached_total{namespace=~\"$namespace\"}[$__rate_interval])) / scalar(sum(rate(segue_ingress_prompt_tokens_total{namespace=~\"$namespace\"}[$__rate_interval])))"}
          ]
        },
        {
          "id": 18,
          "type": "timeseries",
          "title": "Median TTFT by tier",
          "description": "From the offer to the first token, by the tier that the router expected the prefix in.",
          "gridPos": {"x": 16, "y": 23, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "s", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{tier}}", "expr": "histogram_quantile(0.5, sum by (le, tier) (rate(segue_router_ttft_seconds_bucket{namespace=~\"$namespace\"}[$__rate_interval])))"}
          ]
        },
        {"id": 19, "type": "row", "title": "Checkpoints and storage", "collapsed": false, "gridPos": {"x": 0, "y": 31, "w": 24, "h": 1}},
        {
          "id": 20,
          "type": "timeseries",
          "title": "Checkpointed chunks per second",
          "description": "A dropped chunk costs a later prefill, but no request fails.",
          "gridPos": {"x": 0, "y": 32, "w": 6, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "short", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "enqueued", "expr": "sum(rate(segue_worker_checkpoint_enqueued_total{namespace=~\"$namespace\"}[$__rate_interval]))"},
            {"refId": "B", "legendFormat": "stored", "expr": "sum(rate(segue_worker_checkpoint_durable_total{namespace=~\"$namespace\"}[$__rate_interval]))"},
            {"refId": "C", "legendFormat": "dropped", "expr": "sum(rate(segue_worker_checkpoint_dropped_total{namespace=~\"$namespace\"}[$__rate_interval]))"}
          ]
        },
        {
          "id": 21,
          "type": "timeseries",
          "title": "Checkpoint backlog",
          "description": "Chunks that wait for their upload.",
          "gridPos": {"x": 6, "y": 32, "w": 6, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{pod}} {{instance}}", "expr": "segue_worker_checkpoint_pending{namespace=~\"$namespace\"}"}
          ]
        },
        {
          "id": 22,
          "type": "timeseries",
          "title": "Storage faults per minute",
          "description": "Each of these falls back to another tier or to prefill.",
          "gridPos": {"x": 12, "y": 32, "w": 6, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "short", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "object store failed or timed out", "expr": "60 * sum(rate(segue_worker_tier_errors_total{namespace=~\"$namespace\", tier=\"object\", reason=~\"failed|timeout\"}[$__rate_interval]))"},
            {"refId": "B", "legendFormat": "restore too slow", "expr": "60 * sum(rate(segue_worker_restore_attempts_total{namespace=~\"$namespace\", outcome=\"too_slow\"}[$__rate_interval]))"},
            {"refId": "C", "legendFormat": "corrupt copy", "expr": "60 * sum(rate(segue_worker_restore_corrupt_total{namespace=~\"$namespace\"}[$__rate_interval]))"},
            {"refId": "D", "legendFormat": "catalog lookup late or failed", "expr": "60 * sum(rate(segue_router_lookups_total{namespace=~\"$namespace\", result=~\"late|failed\"}[$__rate_interval]))"}
          ]
        },
        {
          "id": 31,
          "type": "timeseries",
          "title": "Bucket budget and etcd quota",
          "description": "A warm cache stays just below 100% of one budget. Uploads stop at 105% of either, or at 70% of etcd's quota.",
          "gridPos": {"x": 18, "y": 32, "w": 6, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "percentunit", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "budget in {{resource}}", "expr": "max by (resource) (segue_catalog_budget_ratio{namespace=~\"$namespace\"})"},
            {"refId": "B", "legendFormat": "etcd's quota", "expr": "max(segue_catalog_etcd_ratio{namespace=~\"$namespace\"})"}
          ]
        },
        {"id": 23, "type": "row", "title": "Workers and resumed streams", "collapsed": false, "gridPos": {"x": 0, "y": 40, "w": 24, "h": 1}},
        {
          "id": 24,
          "type": "timeseries",
          "title": "Replicas",
          "description": "Processes that answer on their metrics port.",
          "gridPos": {"x": 0, "y": 41, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{job}}", "expr": "sum by (job) (up{namespace=~\"$namespace\", job=~\"segue-.+\"})"}
          ]
        },
        {
          "id": 25,
          "type": "timeseries",
          "title": "Requests by worker",
          "description": "Accepted requests that have not ended.",
          "gridPos": {"x": 8, "y": 41, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{pod}} {{instance}}", "expr": "segue_worker_num_requests_running{namespace=~\"$namespace\"} + segue_worker_num_requests_waiting{namespace=~\"$namespace\"}"}
          ]
        },
        {
          "id": 26,
          "type": "timeseries",
          "title": "Resumes per minute",
          "description": "Streams that continued after a failed or preempted attempt, or through another router.",
          "gridPos": {"x": 16, "y": 41, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "short", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "on another worker", "expr": "60 * sum(rate(segue_router_resumes_total{namespace=~\"$namespace\"}[$__rate_interval]))"},
            {"refId": "B", "legendFormat": "through another router", "expr": "60 * sum(rate(segue_ingress_upstream_resubmissions_total{namespace=~\"$namespace\"}[$__rate_interval]))"}
          ]
        },
        {"id": 27, "type": "row", "title": "Models", "collapsed": false, "gridPos": {"x": 0, "y": 49, "w": 24, "h": 1}},
        {
          "id": 28,
          "type": "timeseries",
          "title": "Requests in flight by model",
          "description": "Waiting for a worker, queued or running.",
          "gridPos": {"x": 0, "y": 50, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "short", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{model_name}}", "expr": "sum by (model_name) (segue_ingress_model_requests_in_flight{namespace=~\"$namespace\"})"}
          ]
        },
        {
          "id": 29,
          "type": "timeseries",
          "title": "Shed requests by model",
          "description": "Refused because the workers were full, or there was none.",
          "gridPos": {"x": 8, "y": 50, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "reqps", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{model_name}}", "expr": "sum by (model_name) (rate(segue_ingress_model_requests_total{namespace=~\"$namespace\", outcome=\"shed\"}[$__rate_interval]))"}
          ]
        },
        {
          "id": 30,
          "type": "timeseries",
          "title": "Workers by model",
          "description": "Workers that have loaded their model.",
          "gridPos": {"x": 16, "y": 50, "w": 8, "h": 8},
          "datasource": {"type": "prometheus", "uid": "${datasource}"},
          "fieldConfig": {"defaults": {"unit": "none", "min": 0}, "overrides": []},
          "targets": [
            {"refId": "A", "legendFormat": "{{model_name}}", "expr": "count by (model_name) (segue_worker_queue_seconds{namespace=~\"$namespace\"}) or 0 * sum by (model_name) (segue_ingress_model_requests_in_flight{namespace=~\"$namespace\"})"}
          ]
        }
      ]
    }
---
# Source: segue/templates/catalog.yaml
# The catalog's state is in etcd, so any replica can serve any call.
apiVersion: v1
kind: Service
metadata:
  name: segue-catalog
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  selector: {app.kubernetes.io/name: segue-catalog}
  ports:
    - {name: grpc, port: 7000, targetPort: grpc, appProtocol: tls}
---
# Source: segue/templates/ingress.yaml
# The API is plain HTTP. Terminate TLS in front of this Service.
apiVersion: v1
kind: Service
metadata:
  name: segue-ingress
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  type: ClusterIP
  selector: {app.kubernetes.io/name: segue-ingress}
  ports:
    - name: http
      port: 8000
      targetPort: http
---
# Source: segue/templates/router.yaml
# Ingresses connect to every router through this headless Service; a virtual IP would pin HTTP/2 to one of them.
# Unready and terminating routers are published too, because they can still finish streams and queue requests.
apiVersion: v1
kind: Service
metadata:
  name: segue-routers
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: segue-router}
  ports:
    - {name: grpc, port: 7000, targetPort: grpc, appProtocol: tls}
---
# Source: segue/templates/router.yaml
# A single address for debugging with grpcurl or `segue top`.
apiVersion: v1
kind: Service
metadata:
  name: segue-router
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  selector: {app.kubernetes.io/name: segue-router}
  ports:
    - {name: grpc, port: 7000, targetPort: grpc, appProtocol: tls}
---
# Source: segue/templates/catalog.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-catalog
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  replicas: 2
  # Without spare capacity, a new pod waits until an old one has finished its streams.
  progressDeadlineSeconds: 630
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-catalog
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-catalog
        app.kubernetes.io/part-of: segue
      annotations:
        prometheus.io/port: "9100"
        prometheus.io/scrape: "true"
    spec:
      # Service links would inject SEGUE_* variables that look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        runAsGroup: 65532
        runAsUser: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: cloud.google.com/gke-spot
                operator: NotIn
                values:
                - "true"
              - key: eks.amazonaws.com/capacityType
                operator: NotIn
                values:
                - SPOT
              - key: karpenter.sh/capacity-type
                operator: NotIn
                values:
                - spot
              - key: kubernetes.azure.com/scalesetpriority
                operator: NotIn
                values:
                - spot
      tolerations:
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Exists
        tolerationSeconds: 10
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Exists
        tolerationSeconds: 10
      automountServiceAccountToken: false
      serviceAccountName: segue-catalog
      # Any preStop hook, shutdown_delay_s, shutdown_grace_s, and time to exit.
      terminationGracePeriodSeconds: 80
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: segue-catalog
      containers:
        - name: catalog
          image: segue-catalog:0.1.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports:
            - {name: grpc, containerPort: 7000}
            - {name: metrics, containerPort: 9100}
          env:
            - name: SEGUE_CATALOG_S3_ACCESS_KEY
              valueFrom:
                secretKeyRef:
                  key: access-key
                  name: segue-catalog-s3
                  optional: true
            - name: SEGUE_CATALOG_S3_SECRET_KEY
              valueFrom:
                secretKeyRef:
                  key: secret-key
                  name: segue-catalog-s3
                  optional: true
            - {name: SEGUE_CATALOG_CACHE_BUDGET_BYTES, value: "8TiB"}
            - {name: SEGUE_CATALOG_CACHE_BUDGET_CHUNKS, value: "262144"}
            - {name: SEGUE_CATALOG_ETCD_CA_FILE, value: "/etc/segue/etcd/ca.crt"}
            - {name: SEGUE_CATALOG_ETCD_CERT_FILE, value: "/etc/segue/etcd/tls.crt"}
            - {name: SEGUE_CATALOG_ETCD_ENDPOINT, value: "etcd.example.org:2379"}
            - {name: SEGUE_CATALOG_ETCD_KEY_FILE, value: "/etc/segue/etcd/tls.key"}
            - {name: SEGUE_CATALOG_ETCD_QUOTA_BYTES, value: "2GiB"}
            - {name: SEGUE_CATALOG_LISTEN, value: "0.0.0.0:7000"}
            - {name: SEGUE_CATALOG_METRICS_LISTEN, value: "0.0.0.0:9100"}
            - {name: SEGUE_CATALOG_S3_BUCKET, value: "segue"}
            - {name: SEGUE_CATALOG_S3_CREATE_BUCKET, value: "false"}
            - {name: SEGUE_CATALOG_S3_ENDPOINT, value: "https://s3.example.org"}
            - {name: SEGUE_CATALOG_SHUTDOWN_DELAY_S, value: "10"}
            - {name: SEGUE_CATALOG_SHUTDOWN_GRACE_S, value: "30"}
            - {name: SEGUE_CATALOG_STARTUP_WAIT_S, value: "86400"}
            - {name: SEGUE_CATALOG_TLS_CA_FILE, value: "/etc/segue/tls/ca.crt"}
            - {name: SEGUE_CATALOG_TLS_CERT_FILE, value: "/etc/segue/tls/tls.crt"}
            - {name: SEGUE_CATALOG_TLS_KEY_FILE, value: "/etc/segue/tls/tls.key"}
          resources:
            limits:
              cpu: 1
              memory: 512Mi
            requests:
              cpu: 250m
          # /healthz checks only that the event loop responds, so neither a missing dependency nor a long download gets
          # the pod restarted. The probes use HTTP because gRPC probes cannot use TLS.
          # A frozen process cannot drain, so its restart does not wait for the pod's grace period.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          volumeMounts:
            - {name: tls, mountPath: /etc/segue/tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - mountPath: /etc/segue/etcd
              name: etcd-tls
              readOnly: true
      volumes:
        - name: tls
          secret: {secretName: segue-catalog-tls, defaultMode: 0440}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        - name: etcd-tls
          secret:
            defaultMode: 288
            secretName: segue-etcd-client-tls
---
# Source: segue/templates/ingress.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-ingress
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  replicas: 2
  # Without spare capacity, a new pod waits until an old one has finished its streams.
  progressDeadlineSeconds: 2400
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-ingress
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-ingress
        app.kubernetes.io/part-of: segue
      annotations:
        prometheus.io/port: "9100"
        prometheus.io/scrape: "true"
    spec:
      # Service links would inject SEGUE_* variables that look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        runAsGroup: 65532
        runAsUser: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: cloud.google.com/gke-spot
                operator: NotIn
                values:
                - "true"
              - key: eks.amazonaws.com/capacityType
                operator: NotIn
                values:
                - SPOT
              - key: karpenter.sh/capacity-type
                operator: NotIn
                values:
                - spot
              - key: kubernetes.azure.com/scalesetpriority
                operator: NotIn
                values:
                - spot
      tolerations:
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Exists
        tolerationSeconds: 10
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Exists
        tolerationSeconds: 10
      automountServiceAccountToken: false
      # Any preStop hook, shutdown_delay_s, shutdown_grace_s, and time to exit.
      terminationGracePeriodSeconds: 1850
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: segue-ingress
      containers:
        - name: ingress
          image: segue-ingress:0.1.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports:
            - {name: http, containerPort: 8000}
            - {name: metrics, containerPort: 9100}
          env:
            - name: SEGUE_INGRESS_TENANT_SECRET
              valueFrom:
                secretKeyRef:
                  key: tenant-secret
                  name: segue-tenant
            - {name: SEGUE_INGRESS_CATALOG, value: "segue-catalog:7000"}
            - {name: SEGUE_INGRESS_KEYS_FILE, value: "/etc/segue/keys/keys.toml"}
            - {name: SEGUE_INGRESS_LISTEN, value: "0.0.0.0:8000"}
            - {name: SEGUE_INGRESS_METRICS_LISTEN, value: "0.0.0.0:9100"}
            - {name: SEGUE_INGRESS_REQUEST_DEADLINE_S, value: "2700"}
            - {name: SEGUE_INGRESS_REQUEST_MEMORY_BYTES, value: "1536MiB"}
            - {name: SEGUE_INGRESS_ROUTERS, value: "segue-routers:7000"}
            - {name: SEGUE_INGRESS_ROUTER_WAIT_S, value: "60"}
            - {name: SEGUE_INGRESS_SHUTDOWN_DELAY_S, value: "10"}
            - {name: SEGUE_INGRESS_SHUTDOWN_GRACE_S, value: "1800"}
            - {name: SEGUE_INGRESS_STARTUP_WAIT_S, value: "86400"}
            - {name: SEGUE_INGRESS_TLS_CA_FILE, value: "/etc/segue/tls/ca.crt"}
            - {name: SEGUE_INGRESS_TLS_CERT_FILE, value: "/etc/segue/tls/tls.crt"}
            - {name: SEGUE_INGRESS_TLS_KEY_FILE, value: "/etc/segue/tls/tls.key"}
          resources:
            limits:
              cpu: 2
              memory: 4Gi
            requests:
              cpu: 500m
              memory: 3Gi
          # /healthz checks only that the event loop responds, so neither a missing dependency nor a long download gets
          # the pod restarted. The probes use HTTP because gRPC probes cannot use TLS.
          # A frozen process cannot drain, so its restart does not wait for the pod's grace period.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          volumeMounts:
            - {name: tls, mountPath: /etc/segue/tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - mountPath: /etc/segue/keys
              name: keys
              readOnly: true
      volumes:
        - name: tls
          secret: {secretName: segue-ingress-tls, defaultMode: 0440}
        - name: tmp
          emptyDir: {sizeLimit: 512Mi}
        - name: keys
          secret:
            defaultMode: 288
            secretName: segue-keys
---
# Source: segue/templates/router.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-router
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  replicas: 2
  # Without spare capacity, a new pod waits until an old one has finished its streams.
  progressDeadlineSeconds: 660
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-router
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-router
        app.kubernetes.io/part-of: segue
      annotations:
        prometheus.io/port: "9100"
        prometheus.io/scrape: "true"
        segue/config: |-
          [router.pool]
          no_coverage_wait_s = 1800
    spec:
      # Service links would inject SEGUE_* variables that look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        runAsGroup: 65532
        runAsUser: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: cloud.google.com/gke-spot
                operator: NotIn
                values:
                - "true"
              - key: eks.amazonaws.com/capacityType
                operator: NotIn
                values:
                - SPOT
              - key: karpenter.sh/capacity-type
                operator: NotIn
                values:
                - spot
              - key: kubernetes.azure.com/scalesetpriority
                operator: NotIn
                values:
                - spot
      tolerations:
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Exists
        tolerationSeconds: 10
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Exists
        tolerationSeconds: 10
      automountServiceAccountToken: false
      # Any preStop hook, shutdown_delay_s, shutdown_grace_s, and time to exit.
      terminationGracePeriodSeconds: 145
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: segue-router
      containers:
        - name: router
          image: segue-router:0.1.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports:
            - {name: grpc, containerPort: 7000}
            - {name: metrics, containerPort: 9100}
          env:
            - {name: SEGUE_CONFIG, value: "/etc/segue/config/segue.toml"}
            - {name: SEGUE_ROUTER_CATALOG, value: "segue-catalog:7000"}
            - {name: SEGUE_ROUTER_LISTEN, value: "0.0.0.0:7000"}
            - {name: SEGUE_ROUTER_METRICS_LISTEN, value: "0.0.0.0:9100"}
            - {name: SEGUE_ROUTER_SHUTDOWN_GRACE_S, value: "60"}
            - {name: SEGUE_ROUTER_STARTUP_WAIT_S, value: "86400"}
            - {name: SEGUE_ROUTER_TLS_CA_FILE, value: "/etc/segue/tls/ca.crt"}
            - {name: SEGUE_ROUTER_TLS_CERT_FILE, value: "/etc/segue/tls/tls.crt"}
            - {name: SEGUE_ROUTER_TLS_KEY_FILE, value: "/etc/segue/tls/tls.key"}
          resources:
            limits:
              cpu: 2
              memory: 1Gi
            requests:
              cpu: 500m
          lifecycle:
            preStop:
              sleep: {seconds: 45}
          # /healthz checks only that the event loop responds, so neither a missing dependency nor a long download gets
          # the pod restarted. The probes use HTTP because gRPC probes cannot use TLS.
          # A frozen process cannot drain, so its restart does not wait for the pod's grace period.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          volumeMounts:
            - {name: tls, mountPath: /etc/segue/tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - mountPath: /etc/segue/config
              name: config
              readOnly: true
      volumes:
        - name: tls
          secret: {secretName: segue-router-tls, defaultMode: 0440}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        - downwardAPI:
            items:
            - fieldRef:
                fieldPath: metadata.annotations['segue/config']
              path: segue.toml
          name: config
---
# Source: segue/templates/workers.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: segue-worker-qwen
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
    app.kubernetes.io/name: segue-worker
    segue/model: "qwen"
spec:
  # A new pod may wait for a node, the image and the weights for half an hour, or as long as requests wait for it.
  # Before that, it may wait for the GPU of a pod that is draining.
  progressDeadlineSeconds: 2425
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      app.kubernetes.io/name: segue-worker
      segue/model: qwen
  template:
    metadata:
      labels:
        app.kubernetes.io/name: segue-worker
        app.kubernetes.io/part-of: segue
        segue/model: qwen
      annotations:
        prometheus.io/port: "9100"
        prometheus.io/scrape: "true"
    spec:
      # Service links would inject SEGUE_* variables that look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        runAsGroup: 65532
        runAsUser: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - preference:
              matchExpressions:
              - key: cloud.google.com/gke-spot
                operator: In
                values:
                - "true"
            weight: 100
          - preference:
              matchExpressions:
              - key: eks.amazonaws.com/capacityType
                operator: In
                values:
                - SPOT
            weight: 100
          - preference:
              matchExpressions:
              - key: karpenter.sh/capacity-type
                operator: In
                values:
                - spot
            weight: 100
          - preference:
              matchExpressions:
              - key: kubernetes.azure.com/scalesetpriority
                operator: In
                values:
                - spot
            weight: 100
      tolerations:
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Exists
        tolerationSeconds: 30
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Exists
        tolerationSeconds: 30
      - effect: NoSchedule
        key: nvidia.com/gpu
        operator: Exists
      - effect: NoSchedule
        key: cloud.google.com/gke-spot
        operator: Exists
      - effect: NoSchedule
        key: eks.amazonaws.com/capacityType
        operator: Exists
      - effect: NoSchedule
        key: karpenter.sh/capacity-type
        operator: Exists
      - effect: NoSchedule
        key: kubernetes.azure.com/scalesetpriority
        operator: Exists
      automountServiceAccountToken: false
      serviceAccountName: segue-worker
      # Any preStop hook, shutdown_delay_s, shutdown_grace_s, and time to exit.
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: segue-worker
              segue/model: qwen
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 2
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: segue-worker
              segue/model: qwen
      containers:
        - name: worker
          image: segue-worker-vllm:0.1.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports:
            - {name: grpc, containerPort: 7000}
            - {name: metrics, containerPort: 9100}
            - {name: peer, containerPort: 7001}
          env:
            - name: HF_TOKEN
              valueFrom:
                secretKeyRef:
                  key: token
                  name: segue-hub
                  optional: true
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: SEGUE_WORKER_S3_ACCESS_KEY
              valueFrom:
                secretKeyRef:
                  key: access-key
                  name: segue-worker-s3
                  optional: true
            - name: SEGUE_WORKER_S3_SECRET_KEY
              valueFrom:
                secretKeyRef:
                  key: secret-key
                  name: segue-worker-s3
                  optional: true
            - name: SEGUE_WORKER_THREADS
              valueFrom:
                resourceFieldRef:
                  divisor: "1"
                  resource: limits.cpu
            - name: SEGUE_WORKER_WORKER_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: SEGUE_WORKER_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - {name: FLASHINFER_CUBIN_DIR, value: "/data/flashinfer/cubins"}
            - {name: FLASHINFER_WORKSPACE_BASE, value: "/data/flashinfer"}
            - {name: HF_HOME, value: "/data/huggingface"}
            - {name: SEGUE_WORKER_ADVERTISE, value: "$(POD_IP):7000"}
            - {name: SEGUE_WORKER_CACHE_DIR, value: "/data/models"}
            - {name: SEGUE_WORKER_CATALOG, value: "segue-catalog:7000"}
            - {name: SEGUE_WORKER_CHUNK_DIR, value: "/data/chunks"}
            - {name: SEGUE_WORKER_CHUNK_DIR_CAP, value: "160GiB"}
            - {name: SEGUE_WORKER_CHUNK_DIR_EPHEMERAL, value: "true"}
            - {name: SEGUE_WORKER_DEVICE, value: "cuda"}
            - {name: SEGUE_WORKER_ENGINE, value: "vllm"}
            - {name: SEGUE_WORKER_FETCH_CONCURRENCY, value: "10"}
            - {name: SEGUE_WORKER_LISTEN, value: "0.0.0.0:7000"}
            - {name: SEGUE_WORKER_METRICS_LISTEN, value: "0.0.0.0:9100"}
            - {name: SEGUE_WORKER_MODEL, value: "Qwen/Qwen3-8B@b968826d9c46dd6066d109eabc6255188de91218"}
            - {name: SEGUE_WORKER_PEER_PORT, value: "7001"}
            - {name: SEGUE_WORKER_S3_BUCKET, value: "segue"}
            - {name: SEGUE_WORKER_S3_ENDPOINT, value: "https://s3.example.org"}
            - {name: SEGUE_WORKER_SERVED_MODEL_NAME, value: "Qwen/Qwen3-8B"}
            - {name: SEGUE_WORKER_SHUTDOWN_GRACE_S, value: "25"}
            - {name: SEGUE_WORKER_STARTUP_WAIT_S, value: "86400"}
            - {name: SEGUE_WORKER_TLS_CA_FILE, value: "/etc/segue/tls/ca.crt"}
            - {name: SEGUE_WORKER_TLS_CERT_FILE, value: "/etc/segue/tls/tls.crt"}
            - {name: SEGUE_WORKER_TLS_KEY_FILE, value: "/etc/segue/tls/tls.key"}
            - {name: SEGUE_WORKER_UPLOAD_CONCURRENCY, value: "24"}
            - {name: TRITON_CACHE_DIR, value: "/data/triton"}
            - {name: VLLM_CACHE_ROOT, value: "/data/vllm"}
          resources:
            limits:
              cpu: 12
              memory: 144Gi
              nvidia.com/gpu: 1
            requests:
              cpu: 8
              ephemeral-storage: 288Gi
          # /healthz checks only that the event loop responds, so neither a missing dependency nor a long download gets
          # the pod restarted. The probes use HTTP because gRPC probes cannot use TLS.
          # A frozen process cannot drain, so its restart does not wait for the pod's grace period.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 12
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          volumeMounts:
            - {name: tls, mountPath: /etc/segue/tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - mountPath: /data
              name: data
            - mountPath: /dev/shm
              name: shm
      volumes:
        - name: tls
          secret: {secretName: segue-worker-tls, defaultMode: 0440}
        - name: tmp
          emptyDir: {sizeLimit: 10Gi}
        - emptyDir:
            medium: Memory
            sizeLimit: 4Gi
          name: shm
        - emptyDir: {}
          name: data
---
# Source: segue/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-ca
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  secretName: segue-ca
  commonName: Segue CA
  isCA: true
  duration: 87600h
  # With a new key, pods would distrust each other until every certificate had been renewed.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {name: segue-self-signed}
---
# Source: segue/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-ingress
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  secretName: segue-ingress-tls
  commonName: ingress
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {name: segue-ca}
---
# Source: segue/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-router
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  secretName: segue-router-tls
  commonName: router
  dnsNames: [segue-router]
  usages: [digital signature, client auth, server auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {name: segue-ca}
---
# Source: segue/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-worker
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  secretName: segue-worker-tls
  commonName: worker
  dnsNames: [segue-worker]
  usages: [digital signature, client auth, server auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {name: segue-ca}
---
# Source: segue/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-catalog
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  secretName: segue-catalog-tls
  commonName: catalog
  dnsNames: [segue-catalog]
  usages: [digital signature, client auth, server auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {name: segue-ca}
---
# Source: segue/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-operator
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  secretName: segue-operator-tls
  commonName: operator
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {name: segue-ca}
---
# Source: segue/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: segue-viewer
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  secretName: segue-viewer-tls
  commonName: viewer
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {name: segue-ca}
---
# Source: segue/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: segue-self-signed
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  selfSigned: {}
---
# Source: segue/templates/certificates.yaml
# A CA for this namespace alone: anyone who can get a certificate from it can take any role (SECURITY.md), so do not
# substitute a shared ClusterIssuer. By default, the roles' certificates last 90 days and are renewed after 60.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: segue-ca
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
spec:
  ca: {secretName: segue-ca}
---
# Source: segue/templates/monitoring.yaml
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  labels:
    app.kubernetes.io/part-of: segue
  name: segue
  namespace: segue
spec:
  # The jobs are named segue-ingress, segue-router, segue-worker and segue-catalog.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {app.kubernetes.io/part-of: segue}
  podMetricsEndpoints:
    - {port: metrics, interval: 15s}
---
# Source: segue/templates/monitoring.yaml
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  labels:
    app.kubernetes.io/part-of: segue
  name: segue
  namespace: segue
spec:
  # Prometheus alerting rules. They expect the jobs segue-ingress, segue-router, segue-worker and segue-catalog.
  # After a change, run `make manifests`, and update tests/k8s/alerts_test.yaml and docs/runbook.md.
  groups:
    - name: segue-serving
      rules:
        - alert: SegueRequestsFailing
          expr: |
            sum by (namespace) (rate(segue_ingress_requests_total{endpoint=~"/v1/.+", code=~"5.."}[5m]))
              / sum by (namespace) (rate(segue_ingress_requests_total{endpoint=~"/v1/.+"}[5m])) > 0.01
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: Over 1% of API requests fail with a server error.
            runbook: docs/runbook.md#seguerequestsfailing
        - alert: SegueIngressHasNoRouter
          expr: segue_ingress_router_tunnels_up == 0
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: An ingress cannot reach any router.
            runbook: docs/runbook.md#segueingresshasnorouter
        - alert: SegueRouterHasNoWorkers
          expr: segue_router_workers == 0 and on (namespace) segue_worker_registered
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: A router reaches none of the running workers.
            runbook: docs/runbook.md#seguerouterhasnoworkers
        - alert: SegueModelHasNoWorkers
          # The routers must agree, because a name from SetName is served by workers that have another name.
          expr: |
            sum by (namespace, model_name) (
              max_over_time(segue_ingress_model_requests_in_flight[5m]) > 0
                or increase(segue_ingress_model_requests_total{outcome="shed"}[5m]) > 0
            )
              unless on (namespace, model_name) (segue_worker_queue_seconds and ignoring (model_name) segue_worker_registered == 1)
              and on (namespace) (max_over_time(segue_router_uncovered[5m]) > 0 or increase(segue_router_uncovered_refused_total[5m]) > 0)
          for: 6m  # The chart allows for a cold start here if a model scales to zero.
          labels: {severity: critical}
          annotations:
            summary: A model has requests but no worker.
            runbook: docs/runbook.md#seguemodelhasnoworkers
        - alert: SegueOverloaded
          expr: >-
            sum by (namespace) (segue_router_num_requests_waiting - segue_router_uncovered) > 0
            or sum by (namespace) (rate(segue_router_requests_total{outcome="resource_exhausted"}[2m])) > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: The routers have been queueing or shedding requests for 15 minutes.
            runbook: docs/runbook.md#segueoverloaded
        - alert: SegueFirstTokenSlow
          expr: histogram_quantile(0.95, sum by (namespace, model_name, le) (rate(segue_ingress_time_to_first_token_seconds_bucket[5m]))) > 10
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: Over 5% of a model's requests wait more than 10 s for their first token.
            runbook: docs/runbook.md#seguefirsttokenslow
        - alert: SegueResponseQuotaFilling
          expr: sum by (namespace) (increase(segue_ingress_response_store_near_quota_total[1h])) > 0
          labels: {severity: warning}
          annotations:
            summary: A tenant's stored responses take over 75% of its quota.
            runbook: docs/runbook.md#segueresponsequotafilling
    - name: segue-processes
      rules:
        - alert: SegueServiceMissing
          expr: |
            absent(up{job="segue-ingress"}) or absent(up{job="segue-router"}) or absent(up{job="segue-catalog"})
              or (absent(up{job="segue-worker"}) and on () segue_router_workers > 0)
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: Prometheus knows no replica of a service.
            runbook: docs/runbook.md#segueservicemissing
        - alert: SegueProcessDown
          expr: up{job=~"segue-.+"} == 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: A process does not answer on its metrics port.
            runbook: docs/runbook.md#segueprocessdown
        - alert: SegueProcessRestarting
          expr: changes(process_start_time_seconds{job=~"segue-.+"}[30m]) >= 3
          labels: {severity: warning}
          annotations:
            summary: A process restarted three times in 30 minutes.
            runbook: docs/runbook.md#segueprocessrestarting
        - alert: SegueWorkerUnregistered
          expr: segue_worker_registered == 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: A worker is not registered in the catalog.
            runbook: docs/runbook.md#segueworkerunregistered
        - alert: SegueCatalogWatchStale
          expr: segue_catalog_watch_lag_seconds > 30
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: A catalog gets no updates from etcd.
            runbook: docs/runbook.md#seguecatalogwatchstale
        - alert: SegueWorkerSlow
          expr: segue_worker_slowdown_ratio > 4
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: A worker's steps take over four times as long as they did at that load.
            runbook: docs/runbook.md#segueworkerslow
        - alert: SegueEnginePreempted
          # Segue's own preemptions, segue_worker_results_total{status="preempted"}, are routine and have no alert.
          expr: increase(segue_worker_engine_preemptions_total[15m]) > 0
          labels: {severity: warning}
          annotations:
            summary: vLLM preempted a request, which admission should prevent.
            runbook: docs/runbook.md#segueenginepreempted
    - name: segue-cache
      rules:
        - alert: SegueChunkConflict
          expr: increase(segue_catalog_conflicts_total[1h]) > 0
          labels: {severity: critical}
          annotations:
            summary: One chunk hash was seen with different tokens.
            runbook: docs/runbook.md#seguechunkconflict
        - alert: SegueChunksCorrupt
          expr: |
            increase(segue_worker_restore_corrupt_total[1h]) > 0
              or sum without (tier, reason) (increase(segue_worker_tier_errors_total{tier="ssd", reason="corrupt"}[1h])) > 0
          labels: {severity: warning}
          annotations:
            summary: A worker read KV cache that failed verification.
            runbook: docs/runbook.md#seguechunkscorrupt
        - alert: SegueDiskFailing
          expr: |
            sum without (tier, reason) (rate(segue_worker_tier_errors_total{tier="ssd", reason=~"failed|disk_full"}[5m])) > 0
              or sum without (tier) (segue_worker_tier_stalled) > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: A worker's cache disk is full, hangs or returns errors.
            runbook: docs/runbook.md#seguediskfailing
        - alert: SegueObjectStoreFailing
          expr: |
            sum by (namespace) (rate(segue_worker_tier_errors_total{tier="object", reason=~"failed|timeout"}[5m]))
              > 0.05 * sum by (namespace) (rate(segue_worker_tier_transfers_total{tier="object"}[5m]))
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: Requests from workers to the object store keep failing or timing out.
            runbook: docs/runbook.md#segueobjectstorefailing
        - alert: SegueBucketMissing
          expr: max by (namespace) (segue_catalog_bucket_missing) == 1
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: The object store does not have the bucket.
            runbook: docs/runbook.md#seguebucketmissing
        - alert: SegueBucketUnowned
          expr: max by (namespace) (segue_catalog_bucket_unowned) == 1
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: The bucket's ownership record does not match etcd, so uploads and collection have stopped.
            runbook: docs/runbook.md#seguebucketunowned
        - alert: SegueEtcdFilling
          expr: max by (namespace) (segue_catalog_etcd_ratio) > 0.6
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: etcd uses over 60% of its quota, and uploads stop at 70%.
            runbook: docs/runbook.md#segueetcdfilling
        - alert: SegueEtcdSizeUnknown
          # The ratio is NaN while a catalog cannot read it, and only NaN differs from itself.
          expr: count by (namespace) (segue_catalog_etcd_ratio != segue_catalog_etcd_ratio) > 0
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: A catalog cannot read etcd's size, so etcd could fill without an alert.
            runbook: docs/runbook.md#segueetcdsizeunknown
        - alert: SegueEvictionBehind
          # Eviction holds the ratio between 0.99 and 1. Uploads stop at 1.05, so it never gets much higher.
          expr: max by (namespace, resource) (avg_over_time(segue_catalog_budget_ratio[5m])) > 1.02
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: The stored KV cache has been over its budget for 15 minutes.
            runbook: docs/runbook.md#segueevictionbehind
        - alert: SegueCollectionOverdue
          expr: max by (namespace) (segue_catalog_collection_overdue_seconds) > 2 * 3600
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: Garbage collection is over two hours late, so retention is not applied.
            runbook: docs/runbook.md#seguecollectionoverdue
        - alert: SegueCheckpointsDropped
          expr: |
            sum by (namespace) (rate(segue_worker_checkpoint_dropped_total[10m]))
              / sum by (namespace) (rate(segue_worker_checkpoint_enqueued_total[10m])) > 0.25
          for: 30m
          labels: {severity: warning}
          annotations:
            summary: Over 25% of new KV cache chunks are not stored.
            runbook: docs/runbook.md#seguecheckpointsdropped
    - name: segue-credentials
      rules:
        - alert: SegueCertificateExpiring
          expr: |
            min by (namespace, job, instance) ({__name__=~"segue_.+_tls_expiry_timestamp_seconds"})
              - time() < 14 * 86400
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: A certificate or its CA expires within 14 days.
            runbook: docs/runbook.md#seguecertificateexpiring
        - alert: SegueCertificateReloadFailing
          expr: |
            {__name__=~"segue_.+_tls_reload_failing"} == 1
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: A process cannot use its new TLS files.
            runbook: docs/runbook.md#seguecertificatereloadfailing
        - alert: SegueApiKeysStale
          expr: segue_ingress_keys_stale == 1
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: An ingress cannot use its keys file, so revoked keys still work.
            runbook: docs/runbook.md#segueapikeysstale
---
# Source: segue/templates/autoscaling.yaml
# Each trigger asks for its query's value divided by its threshold, and the larger number of workers wins.
# GPU utilization would mislead, because one request is enough to keep a GPU busy.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: segue-worker-qwen
  namespace: "segue"
  labels:
    app.kubernetes.io/part-of: segue
    app.kubernetes.io/name: segue-worker
    segue/model: "qwen"
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: segue-worker-qwen
  minReplicaCount: 2
  maxReplicaCount: 8
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleUp:
          stabilizationWindowSeconds: 60
          policies:
            - {type: Pods, value: 2, periodSeconds: 300}
        scaleDown:
          stabilizationWindowSeconds: 900
          policies:
            - {type: Pods, value: 1, periodSeconds: 300}
  triggers:
    # The terms are the concurrent requests; the shed ones, as if each had run for 15 s; and up to one more for
    # requests that came and went between two scrapes. The ingresses learn of a model from its first worker, so the
    # last line asks for a worker while they are scraped but have no series for the model's own name.
    - type: prometheus
      name: requests
      metricType: AverageValue
      metadata:
        serverAddress: "http://prometheus-operated.monitoring.svc:9090"
        query: |-
          sum(avg_over_time(segue_ingress_model_requests_in_flight{namespace="segue", model_name=~"Qwen/Qwen3-8B"}[2m]))
          + 15 * sum(rate(segue_ingress_model_requests_total{namespace="segue", model_name=~"Qwen/Qwen3-8B", outcome="shed"}[2m]))
          + clamp_max(sum(rate(segue_ingress_model_requests_total{namespace="segue", model_name=~"Qwen/Qwen3-8B"}[2m])), 1)
          or group(segue_ingress_requests_in_flight{namespace="segue"})
        threshold: "32"
        # Missing metrics must not look like an idle cluster.
        ignoreNullValues: "false"
    # A few very long prompts can fill a worker, too. A worker has one queue for all its names.
    - type: prometheus
      name: queue-delay
      metricType: AverageValue
      metadata:
        serverAddress: "http://prometheus-operated.monitoring.svc:9090"
        query: |-
          sum(avg_over_time(segue_worker_queue_seconds{namespace="segue", model_name="Qwen/Qwen3-8B"}[2m])) or vector(0)
        threshold: "1"
        activationThreshold: "1"
