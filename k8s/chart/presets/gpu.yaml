# A self-contained trial on two NVIDIA GPUs. The default sizes suit H100 nodes; for smaller ones, see docs/deploy.md, "GPUs".
models:
  qwen:
    source: Qwen/Qwen3-8B@b968826d9c46dd6066d109eabc6255188de91218
    defaultScaling: {min: 2}

worker:
  engine: vllm
  gpus: 1
  scaling: {targetRequests: 32}
  # For a network of 25 Gbit/s.
  settings: {upload_concurrency: 24, fetch_concurrency: 10}

ingress:
  # Enough for 300 to 500 prompts of 100,000 tokens on each replica.
  settings: {request_memory_bytes: 1536MiB, stored_response_bytes: 64GiB}
  resources:
    requests: {memory: 3Gi}
    limits: {memory: 4Gi}

minio:
  resources:
    requests: {cpu: 2}
    limits: {cpu: 8, memory: 8Gi}
  storage: 1Ti
