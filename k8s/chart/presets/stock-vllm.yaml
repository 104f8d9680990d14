# A self-contained pilot on two NVIDIA GPUs. vLLM's own image runs the model, and no code of Segue's touches a GPU.
# For your own model, set `qwen: null` and add an entry with its `source` and your `vllm serve` command as `args`.
models:
  qwen:
    source: Qwen/Qwen3-8B@b968826d9c46dd6066d109eabc6255188de91218

worker:
  stockVllm:
    image: vllm/vllm-openai:v0.36.0
    # For agents, give each server RAM for the KV cache that leaves its GPUs:
    # offloadGiB: 64
  # With two workers, a stream can resume at once when one dies.
  scaling: {min: 2, targetRequests: 32}

ingress:
  # Enough for 300 to 500 prompts of 100,000 tokens on each replica.
  settings: {request_memory_bytes: 1536MiB, stored_response_bytes: 24GiB}
  resources:
    requests: {memory: 3Gi}
    limits: {memory: 4Gi}

catalog:
  # Stock vLLM stores no KV cache in the bucket, which leaves it to responses and images.
  settings: {cache_budget_bytes: 1GiB}
