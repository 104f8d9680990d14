# Gives each worker one NVIDIA GPU. Requires the image built with TORCH=cuda, and NVIDIA's device plugin.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
images:
  # A separate name rather than a tag, so that an overlay which sets `newTag` cannot select the CPU build by accident.
  - name: segue-worker
    newName: segue-worker-cuda
configMapGenerator:
  - name: segue-settings
    behavior: merge
    literals:
      - SEGUE_WORKER_DEVICE=cuda
      # Set this to the GPU memory that your model's weights and activations leave free.
      - SEGUE_WORKER_KV_CACHE_BYTES=8GiB
      - SEGUE_WORKER_LANES=32
      - SEGUE_WORKER_MAX_NUM_BATCHED_TOKENS=2048
patches:
  - target:
      kind: StatefulSet
      name: segue-worker
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/resources/limits/nvidia.com~1gpu
        value: 1
      - op: add
        path: /spec/template/spec/tolerations
        value:
          - key: nvidia.com/gpu
            operator: Exists
            effect: NoSchedule
