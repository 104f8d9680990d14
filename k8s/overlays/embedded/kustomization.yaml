# A self-contained trial deployment for a laptop cluster with 8 GiB. Run `segue secrets` first; see docs/deploy.md.
# It has two workers, so that you can delete one in the middle of an answer.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: segue
resources:
  - ../../base
components:
  - ../../components/stores
configMapGenerator:
  - name: segue-settings
    behavior: merge
    literals:
      - SEGUE_WORKER_MODEL=HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
      - SEGUE_WORKER_SERVED_MODEL_NAME=HuggingFaceTB/SmolLM2-135M-Instruct
      - SEGUE_WORKER_THREADS=2
      # At 45 KiB per token, this holds the model's whole context of 8,192 tokens.
      - SEGUE_WORKER_KV_CACHE_BYTES=400MiB
      - SEGUE_WORKER_CHUNK_DIR_CAP=2GiB
      - SEGUE_ROUTER_FACT_CACHE_SIZE=20000
      - SEGUE_INGRESS_TOKEN_CACHE_BYTES=16MiB
patches:
  - path: sizes.yaml
