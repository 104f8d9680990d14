# Serves an 8B model with the vLLM engine, on one NVIDIA GPU of at least 40 GB per worker. Requires the image from
# services/worker/vllm.Dockerfile, and NVIDIA's device plugin.
#
# The sizes are calculated, not measured. In bfloat16, Qwen3-8B has 15 GiB of weights, and its KV cache takes 144 KiB
# per token, or 36 MiB per chunk. vLLM chooses the batch size and the GPU's KV cache size.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
images:
  # A separate name rather than a tag, so that an overlay which sets `newTag` cannot select the CPU build by accident.
  - name: segue-worker
    newName: segue-worker-vllm
configMapGenerator:
  - name: segue-settings
    behavior: merge
    literals:
      - SEGUE_WORKER_ENGINE=vllm
      - SEGUE_WORKER_DEVICE=cuda
      - SEGUE_WORKER_MODEL=Qwen/Qwen3-8B@b968826d9c46dd6066d109eabc6255188de91218
      - SEGUE_WORKER_SERVED_MODEL_NAME=Qwen/Qwen3-8B
      # The SSD tier holds 3.2 million tokens. The RAM tier follows the memory limit in worker.yaml.
      - SEGUE_WORKER_CHUNK_DIR_CAP=440GiB
      # For a network of 25 Gbit/s (docs/sizing.md).
      - SEGUE_WORKER_UPLOAD_CONCURRENCY=12
      - SEGUE_WORKER_FETCH_CONCURRENCY=10
patches:
  - path: worker.yaml
