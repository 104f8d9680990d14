# Autoscaled GPU workers with your own etcd and object store. It needs cert-manager, the Prometheus Operator and KEDA.
models:
  qwen:
    source: Qwen/Qwen3-8B@b968826d9c46dd6066d109eabc6255188de91218
    # With two workers, a stream can resume at once when one dies.
    defaultScaling: {min: 2, max: 8}

worker:
  engine: vllm
  gpus: 1
  scaling: {targetRequests: 32}
  # For a network of 25 Gbit/s.
  settings: {upload_concurrency: 24, fetch_concurrency: 10}
  # An old worker drains only once its replacement is ready, which needs a spare GPU.
  rollout: {maxUnavailable: 0}

ingress:
  # Enough for 300 to 500 prompts of 100,000 tokens on each replica.
  settings: {request_memory_bytes: 1536MiB}
  resources:
    requests: {memory: 3Gi}
    limits: {memory: 4Gi}

catalog:
  settings:
    # 1 TiB and 32,768 chunks for each of the eight GPUs (docs/sizing.md, "The bucket and etcd").
    cache_budget_bytes: 8TiB
    cache_budget_chunks: 262144
    # This must equal your etcd's --quota-backend-bytes, whose default it is.
    etcd_quota_bytes: 2GiB

spotNodeLabels:
  karpenter.sh/capacity-type: spot
  eks.amazonaws.com/capacityType: SPOT
  cloud.google.com/gke-spot: "true"
  kubernetes.azure.com/scalesetpriority: spot

secrets: cert-manager
monitoring: {enabled: true}

# Replace these two.
etcd: {endpoint: "etcd.example.org:2379"}
s3: {endpoint: "https://s3.example.org"}
