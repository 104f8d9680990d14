# A self-contained trial for a laptop cluster with 2 CPUs and 8 GiB.
models:
  smollm:
    source: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
    # With two workers, you can delete one in the middle of an answer.
    defaultScaling: {min: 2}
    # At 45 KiB per token, this holds the model's whole context of 8,192 tokens.
    settings: {kv_cache_bytes: 400MiB}

# These fit only very small models. Give a larger one its own `resources` and `disk`.
worker:
  # One thread each, because thread pools that spin are very slow on shared cores.
  resources:
    requests: {cpu: 200m}
    limits: {cpu: 1, memory: 2560Mi}
  disk: {modelGiB: 2, ssdTierGiB: 2}

ingress:
  replicas: 1
  # For a model that takes images, add 714Mi to the limit. Checking the largest legal image can take that much.
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {cpu: 1, memory: 512Mi}
  settings: {token_cache_bytes: 16MiB, max_body_bytes: 32MiB, request_memory_bytes: 192MiB, stored_response_bytes: 512MiB}

router:
  replicas: 1
  resources:
    requests: {cpu: 50m}
    limits: {cpu: 1, memory: 256Mi}
  settings: {fact_cache_size: 20000}

catalog:
  replicas: 1
  resources:
    requests: {cpu: 50m}
    limits: {cpu: 1, memory: 256Mi}
  settings: {cache_budget_chunks: 32768, decision_bytes: 256MiB, temporary_image_bytes: 256MiB}

etcd:
  resources:
    requests: {cpu: 50m}
    limits: {cpu: 1, memory: 192Mi}
  storage: 2Gi

minio:
  resources:
    requests: {cpu: 50m}
    limits: {cpu: 1, memory: 640Mi}
  storage: 10Gi
