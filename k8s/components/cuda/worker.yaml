apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: segue-worker
spec:
  template:
    spec:
      tolerations:
        - key: nvidia.com/gpu
          operator: Exists
          effect: NoSchedule
      containers:
        - name: worker
          env:
            # Compiled kernels stay on the worker's own volume, which shortens the next start.
            - name: VLLM_CACHE_ROOT
              value: /data/vllm
            - name: TRITON_CACHE_DIR
              value: /data/triton
            - name: FLASHINFER_WORKSPACE_BASE
              value: /data/flashinfer
            - name: FLASHINFER_CUBIN_DIR
              value: /data/flashinfer/cubins
          # The RAM tier takes half of the memory that is free once vLLM has loaded, so raise the limit to enlarge it.
          resources:
            requests:
              cpu: 8
              memory: 64Gi
            limits:
              cpu: 12
              memory: 64Gi
              # For several GPUs, also set SEGUE_WORKER_VLLM_ARGS=--tensor-parallel-size=N.
              nvidia.com/gpu: 1
          volumeMounts:
            - name: shm
              mountPath: /dev/shm
      volumes:
        # Tensor parallel ranks communicate through shared memory, and a container gets only 64 MiB by default.
        - name: shm
          emptyDir:
            medium: Memory
            sizeLimit: 4Gi
        # The CUDA driver and other kernel libraries keep their caches in HOME, which is /tmp.
        - name: tmp
          emptyDir:
            sizeLimit: 10Gi
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        # Set storageClassName to local NVMe. A network disk can be slower than prefill (docs/sizing.md).
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 550Gi
