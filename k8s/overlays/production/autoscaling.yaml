# KEDA scales the workers on queue delay. GPU utilization would mislead: one request is enough to keep a GPU busy.
# Each trigger asks for its query's value divided by its threshold, and the larger number of workers wins.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: segue-worker
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: StatefulSet
    name: segue-worker
  # With two workers, a stream can resume at once when one dies.
  minReplicaCount: 2
  maxReplicaCount: 8
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # A new worker takes minutes to load its model, and the queue stays long meanwhile.
        scaleUp:
          stabilizationWindowSeconds: 60
          policies:
            - {type: Pods, value: 2, periodSeconds: 300}
        # Queues are empty whenever there are enough workers, so remove one at a time.
        scaleDown:
          stabilizationWindowSeconds: 900
          policies:
            - {type: Pods, value: 1, periodSeconds: 600}
  triggers:
    # Keep the average wait before a prefill starts under one second.
    - type: prometheus
      name: queue-delay
      metricType: AverageValue
      metadata:
        serverAddress: http://prometheus-operated.monitoring.svc:9090
        query: sum(avg_over_time(segue_worker_queue_seconds{namespace="segue"}[2m]))
        threshold: "1"
        # Missing metrics must not look like an idle cluster.
        ignoreNullValues: "false"
    # When the workers' KV cache is full, requests wait at the routers instead.
    - type: prometheus
      name: router-queue
      metricType: AverageValue
      metadata:
        serverAddress: http://prometheus-operated.monitoring.svc:9090
        query: sum(avg_over_time(segue_router_num_requests_waiting{namespace="segue"}[2m]))
        threshold: "4"
        ignoreNullValues: "false"
