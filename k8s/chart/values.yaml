# Start from a file in presets/, and put your changes in a second values file. docs/deploy.md is the guide.
# The objects have fixed names and the NetworkPolicies cover every pod, so give each installation its own namespace.

# The models to serve. Each key becomes the workload segue-worker-KEY, and `KEY: null` removes a preset's model.
# An entry needs `source`, and may override anything under `worker`:
#
#   qwen:
#     source: Qwen/Qwen3-8B@COMMIT   # A Hugging Face id with a revision, s3://BUCKET/PREFIX, or a path in one of the `volumes`.
#     name: qwen3                    # The name in the API. The default is the source without its revision, or the end of PREFIX.
#     engine: vllm
#     args: [--max-model-len=32768]
#     gpus: 1
#     scaling: {min: 0, max: 4}
models: {}

# The defaults of every model. An entry's maps are merged with these, and its lists replace them.
worker:
  # native, vllm or remote. Together with `gpus`, this selects the image.
  # Data parallelism and replicas on several nodes need the remote engine.
  engine: native
  # Stock vLLM as each worker's sidecar (docs/remote.md, "As a sidecar in Kubernetes").
  stockVllm:
    # vLLM's image, as in vllm/vllm-openai:v0.36.0. It selects the remote engine, whatever `worker.engine` is.
    # `args`, `gpus` and `resources` are then the server's. Both containers get `env` and `volumeMounts`.
    image: ""
    # RAM for the server's own KV offloading. The chart adds it to the server's memory and to /dev/shm.
    offloadGiB: 0
    workerResources:
      requests: {cpu: 1}
      limits: {cpu: 2, memory: 2Gi}
  # vLLM's arguments, as for `vllm serve`: a list, or a string that is pasted from a shell.
  args: []
  # The text of a Jinja template that replaces the model's own, as from `--set-file models.KEY.chatTemplate=FILE`.
  chatTemplate: ""
  # `gpus` is the number of NVIDIA GPUs per worker. With vLLM, it must equal the product of the tensor, pipeline and data
  # parallelism in `args`. That product is the default for stock vLLM, and 0 for all others.

  # The compute threads follow the CPU limit. The RAM tier takes half of the memory that the loaded model leaves free.
  # Here and below, a memory request that is left out equals the limit. When you lower a limit, lower its request too.
  # The defaults follow `gpus`:
  #
  #                  requests.cpu  limits.cpu  limits.memory  disk.modelGiB  disk.ssdTierGiB
  #   without GPUs   4             4           6Gi            4              16
  #   for each GPU   8             12          144Gi          128            160
  #   on stock vLLM  4             12          32Gi           128            none
  resources: {}
  # `min` is the number of workers, 1 by default. With a higher `max`, KEDA scales between the two, and `min` may be 0.
  # A preset gives its own model's numbers as `defaultScaling`, which any `scaling` overrides, here or in the entry.
  scaling:
    # KEDA adds workers above this many concurrent requests per worker, or this average wait for a prefill.
    targetRequests: 8
    targetQueueSeconds: 1
    # How long demand must stay high before a worker is added, and low before one is removed. A waiting request is demand.
    busySeconds: 60
    idleSeconds: 900
    # The most workers that are added or removed within `seconds`, as a number or a percentage of the current ones.
    # A new worker takes minutes to load its model, and the queue stays long meanwhile, so a higher rate can overshoot.
    up: {workers: 2, seconds: 300}
    down: {workers: 1, seconds: 300}
    # Further served names whose requests are demand for these workers, such as the model's LoRA adapters.
    otherNames: []
  # Where scaling.min is at most 1, `maxUnavailable` defaults to 0: the old pod serves until the new one is ready, so
  # a mistake cannot take the model down. That needs capacity for a second pod. Without a spare GPU, set it to 1.
  # Otherwise, and with `maxSurge: 0`, it defaults to 1: one old pod stops at once, and no spare GPU is needed.
  rollout: {maxSurge: 1}
  # The PodDisruptionBudget: {minAvailable: N} or {maxUnavailable: N}. An entry's budget replaces this one.
  # The default is {maxUnavailable: 1}. For a model that may use spot nodes, it is {minAvailable: 1}, or
  # {minAvailable: 0} where scaling.min is at most 1 (docs/deploy.md, "Spot nodes").
  disruptionBudget: {}
  disk:
    # `modelGiB` is the space for the weights and compiled kernels, and `ssdTierGiB` for the SSD tier of the KV cache.
    # By default a pod uses its node's disk. With a class, it gets a volume that is deleted with it.
    storageClass: ""
    # Keep each volume for the next pod, in a StatefulSet. That ties the pod to a node or zone.
    # `rollout` does not apply: each old pod stops before its replacement starts, even if it is the only one.
    persistent: false
  # Whether the workers run on nodes with one of the `spotNodeLabels`: preferred, required or never.
  spot: preferred
  # The maxSkew with which a model's workers spread over nodes. Karpenter adds a node rather than exceed it, so if your
  # nodes hold several workers each, set it to that number (docs/deploy.md, "Nodes with several GPUs").
  maxSkew: 1
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  # Needed where NVIDIA's container runtime is not the nodes' default, as on k3s.
  runtimeClassName: ""

  # The remaining keys also exist under `ingress`, `router` and `catalog`.
  # The service's settings, by their names in docs/settings.md.
  # A worker's shutdown_grace_s defaults to 300, or to 25 if `spotNodeLabels` is set and `spot` is not `never`.
  # Set it a few seconds below the time that your cloud leaves a pod after SIGTERM (docs/deploy.md, "Spot nodes").
  settings: {}
  # Further variables, as `NAME: value` or `NAME: {valueFrom: ...}`. Secret settings belong here.
  env: {}
  # A full image reference, in place of the one that `images` selects.
  image: ""
  volumes: []
  volumeMounts: []
  initContainers: []
  podLabels: {}
  podAnnotations: {}

ingress:
  replicas: 2
  resources:
    requests: {cpu: 500m, memory: 1600Mi}
    # Loading a large tokenizer briefly takes several times the memory that it keeps.
    limits: {cpu: 2, memory: 2624Mi}
  settings:
    # Keep accepting connections until load balancers have removed the pod, then let streams finish.
    # A stream cannot move to another ingress, so the drain of a node may take this long.
    shutdown_delay_s: 10
    shutdown_grace_s: 1800
    # request_deadline_s includes the time for which a request waits, so it defaults to 900 s more than that.
    # Streams and waiting requests then outlast the replacement of the last router.
    router_wait_s: 60
  # The Service segue-ingress. The API is plain HTTP, so keep it on a private network or terminate TLS in front of it.
  service:
    # ClusterIP, NodePort or LoadBalancer.
    type: ClusterIP
    annotations: {}
    # The port on every node, for the last two types. With 0, Kubernetes chooses one.
    nodePort: 0
    # The clients that a LoadBalancer admits, as in [10.0.0.0/8]. By default, it admits all.
    loadBalancerSourceRanges: []

router:
  replicas: 2
  resources:
    requests: {cpu: 500m}
    limits: {cpu: 2, memory: 1Gi}
  settings:
    shutdown_grace_s: 60
  # The table [router.pool] of docs/settings.md.
  # Its no_coverage_wait_s is how long a request waits for a model without workers. The default is 900 s, for a GPU
  # worker's drain and restart. If any model is autoscaled or may run on spot nodes, it is 1800 s, because a new node,
  # the image, the weights and compiling take about 15 minutes together.
  pool: {}

catalog:
  replicas: 2
  resources:
    requests: {cpu: 250m}
    limits: {cpu: 1, memory: 512Mi}
  settings:
    # Keep answering until the Service has dropped the pod, and its clients have moved to another.
    shutdown_delay_s: 10
    shutdown_grace_s: 30
    # A mistyped name should not create a second bucket.
    s3_create_bucket: false
    # A chunk takes about 120 bytes of the catalog's memory and 1,700 of etcd's, so raise their limits with this one.
    # For your own stores, also set cache_budget_bytes and etcd_quota_bytes (docs/sizing.md, "The bucket and etcd").
    cache_budget_chunks: 262144

# Shared settings, such as otlp_endpoint. A change restarts all four services.
settings:
  # A pod stays unready until its dependencies arrive. Exiting would only add the kubelet's backoff.
  startup_wait_s: 86400

images:
  # The prefix of the images' names. Without one, the images must already be on the nodes.
  registry: ""
  # The default is the chart's version. In a checkout, that lacks the commit, so give the output of `make -s version`.
  tag: ""
  pullPolicy: IfNotPresent
  # As in [{name: my-registry}].
  pullSecrets: []

# A node with any of these labels is a spot node. Only workers run there, and they tolerate a taint with the same key.
# Set this if you use spot nodes, or workers plan a drain that is longer than the notice. `KEY: null` removes a label.
spotNodeLabels: {}

# Where all pods other than workers run.
placement:
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

# The ids of all pods. Choose them before the first install, because the stores' files keep their owner.
# Pods read their Secrets and write their volumes through fsGroup. On OpenShift, which assigns ids, set all to null.
podSecurityContext:
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532

# Where the Secrets come from. The chart itself never contains one.
#   job           A Job creates the missing ones in the cluster. It needs the bundled etcd and MinIO.
#   cert-manager  cert-manager issues the certificates, and you create the rest. It needs your own etcd and S3.
#   manual        You create all of them, for example with `segue secrets`.
secrets: job

etcd:
  # Your etcd: the HOST:PORT of each member, separated by commas, or one name for them all.
  # Without one, the chart runs a single member, for evaluation only.
  endpoint: ""
  # Whether your etcd uses TLS, with the files in the Secret segue-etcd-client-tls.
  tls: true
  # The bundled member.
  resources:
    requests: {cpu: 250m}
    limits: {cpu: 1, memory: 1Gi}
  # Kubernetes refuses to change these two after the first install.
  # The quota is a quarter of the volume, unless you set catalog.settings.etcd_quota_bytes.
  storage: 8Gi
  storageClass: ""

s3:
  # Your object store's URL. Without one, the chart runs a single MinIO, for evaluation only.
  endpoint: ""
  bucket: segue
  # The default is the region in an AWS endpoint's name, or else us-east-1.
  region: ""
  # Address the bucket as BUCKET.HOST, as some stores require. On AWS, that is automatic.
  virtualHosted: false

minio:
  resources:
    requests: {cpu: 250m}
    limits: {cpu: 2, memory: 1Gi}
  # Kubernetes refuses to change these two after the first install.
  # KV cache gets 60 % of the volume, unless you set catalog.settings.cache_budget_bytes.
  storage: 50Gi
  storageClass: ""

# These bind cloud roles for the bucket to the ServiceAccounts segue-catalog and segue-worker.
serviceAccountAnnotations:
  catalog: {}
  worker: {}

monitoring:
  # Install a PodMonitor, the alerts and the Grafana dashboard. This needs the Prometheus Operator.
  enabled: false
  # The labels by which your Prometheus selects them.
  labels: {}
  # The only namespace that may scrape the pods.
  namespace: monitoring
  # The Prometheus that KEDA queries.
  prometheusUrl: http://prometheus-operated.monitoring.svc:9090

# With `parentRefs`, an HTTPRoute attaches the API to those Gateways.
httpRoute:
  parentRefs: []
  hostnames: []
  # These cover a whole response, and a default such as Envoy's 15 s would cut streams. Zero disables them, which leaves
  # the ingress's own deadlines. Set `timeouts: null` for a Gateway that does not support them, such as GKE's or AWS's,
  # and raise that Gateway's own timeout instead (docs/deploy.md, "A cloud's own Gateway").
  timeouts: {request: 0s, backendRequest: 0s}

# Include the Namespace, with Pod Security `restricted`. This is for `helm template`: `helm install` needs it earlier.
createNamespace: false
