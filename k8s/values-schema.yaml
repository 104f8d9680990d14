# The shape of the chart's values, which chart/values.yaml explains. schema.py adds the definitions of the settings,
# and `make manifests` writes the result to chart/values.schema.json.
$schema: http://json-schema.org/draft-07/schema#
type: object
additionalProperties: false

definitions:
  strings: {type: object, additionalProperties: {type: string}}
  objects: {type: array, items: {type: object}}
  podCount: {type: [integer, string], minimum: 0, pattern: "^[0-9]+%$"}
  resources:
    type: object
    additionalProperties: false
    properties: {requests: {type: object}, limits: {type: object}}
  env:
    type: object
    additionalProperties:
      type: [string, number, boolean, object]
      additionalProperties: false
      required: [valueFrom]
      properties: {valueFrom: {type: object}}
  placement:
    type: object
    additionalProperties: false
    properties: &placement
      nodeSelector: &strings {$ref: "#/definitions/strings"}
      tolerations: &objects {$ref: "#/definitions/objects"}
      affinity: {type: object}
      priorityClassName: {type: string}
  worker:
    type: [object, "null"]
    additionalProperties: false
    properties:
      <<:
        - *placement
        - &pod
          image: {type: string}
          resources: &resources {$ref: "#/definitions/resources"}
          env: {$ref: "#/definitions/env"}
          volumes: *objects
          volumeMounts: *objects
          initContainers: *objects
          podLabels: *strings
          podAnnotations: *strings
      name: &servedName {type: string, pattern: "^[!-~]{1,256}$"}
      source: {type: string, minLength: 1}
      engine: {enum: [native, vllm, remote, echo]}
      args: {type: [array, string], items: {type: [string, number]}}
      # Kubernetes allows an object 256 KiB of annotations, and `kubectl apply` keeps an escaped copy in one.
      chatTemplate: {type: string, maxLength: 100000}
      settings: {$ref: "#/definitions/workerSettings"}
      gpus: {type: [integer, "null"], minimum: 0}
      stockVllm:
        type: object
        additionalProperties: false
        properties: {image: {type: string}, offloadGiB: &count {type: integer, minimum: 0}, workerResources: *resources}
      runtimeClassName: {type: string}
      spot: {enum: [preferred, required, never]}
      maxSkew: {type: integer, minimum: 1}
      disruptionBudget:
        type: object
        additionalProperties: false
        # Only one field may be set. A later values file removes the other one with null.
        properties:
          minAvailable: &budget {anyOf: [&podCount {$ref: "#/definitions/podCount"}, &unset {type: "null"}]}
          maxUnavailable: *budget
        anyOf: [{properties: {minAvailable: *unset}}, {properties: {maxUnavailable: *unset}}]
      rollout:
        type: object
        additionalProperties: false
        properties: {maxSurge: *podCount, maxUnavailable: *podCount}
      scaling:
        type: object
        additionalProperties: false
        properties:
          min: *count
          max: &max {type: [integer, "null"], minimum: 1}
          targetRequests: &positive {type: integer, minimum: 1}
          targetQueueSeconds: {type: number, exclusiveMinimum: 0}
          busySeconds: &window {type: integer, minimum: 0, maximum: 3600}
          idleSeconds: *window
          up: &rate
            type: object
            additionalProperties: false
            properties:
              workers: {type: [integer, string], minimum: 1, pattern: "^[1-9][0-9]*%$"}
              seconds: {type: integer, minimum: 1, maximum: 1800}
          down: *rate
          otherNames: {type: array, items: *servedName}
      defaultScaling:
        type: object
        additionalProperties: false
        properties: {min: *count, max: *max}
      disk:
        type: object
        additionalProperties: false
        properties:
          modelGiB: *positive
          ssdTierGiB: *count
          storageClass: {type: string}
          persistent: {type: boolean}

properties:
  # Helm adds this key when the chart is a dependency of another.
  global: {type: object}
  createNamespace: {type: boolean}
  secrets: {enum: [job, cert-manager, manual]}
  settings: {$ref: "#/definitions/sharedSettings"}
  placement: {$ref: "#/definitions/placement"}
  podSecurityContext:
    type: [object, "null"]
    additionalProperties: false
    properties:
      runAsUser: {type: [integer, "null"], minimum: 1}
      runAsGroup: &groupId {type: [integer, "null"], minimum: 0}
      fsGroup: *groupId
  spotNodeLabels: {type: [object, "null"], additionalProperties: {type: [string, "null"]}}
  worker: {$ref: "#/definitions/worker"}
  models:
    type: object
    # Pod names and a StatefulSet's revision label contain the key, and must fit 63 characters.
    propertyNames: {pattern: "^[a-z0-9]([a-z0-9-]{0,31}[a-z0-9])?$"}
    additionalProperties:
      allOf: [{$ref: "#/definitions/worker"}, {required: [source]}]
  images:
    type: object
    additionalProperties: false
    properties:
      registry: {type: string}
      tag: {type: string}
      pullPolicy: {enum: [Always, IfNotPresent, Never]}
      pullSecrets: *objects
  ingress:
    type: object
    additionalProperties: false
    properties:
      <<: *pod
      replicas: *count
      settings: {$ref: "#/definitions/ingressSettings"}
      service:
        type: object
        additionalProperties: false
        properties:
          type: {enum: [ClusterIP, NodePort, LoadBalancer]}
          annotations: *strings
          nodePort: {type: integer, minimum: 0, maximum: 65535}
          loadBalancerSourceRanges: {type: array, items: {type: string}}
  router:
    type: object
    additionalProperties: false
    properties:
      <<: *pod
      replicas: *count
      settings: {$ref: "#/definitions/routerSettings"}
      pool: {$ref: "#/definitions/PoolPolicy"}
  catalog:
    type: object
    additionalProperties: false
    properties:
      <<: *pod
      replicas: *count
      settings: {$ref: "#/definitions/catalogSettings"}
  etcd:
    type: object
    additionalProperties: false
    properties:
      <<: &store
        resources: *resources
        storage: {type: string, pattern: "^[0-9]+[MGT]i?$"}
        storageClass: {type: string}
      endpoint: {type: string, pattern: "^(.+:[0-9]+)?$"}
      tls: {type: boolean}
  minio:
    type: object
    additionalProperties: false
    properties: *store
  s3:
    type: object
    additionalProperties: false
    properties:
      endpoint: {type: string, pattern: "^(https?://[^/@]+)?$"}
      bucket: {type: string, pattern: "^[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]$"}
      region: {type: string}
      virtualHosted: {type: boolean}
  serviceAccountAnnotations:
    type: object
    additionalProperties: false
    properties: {catalog: *strings, worker: *strings}
  monitoring:
    type: object
    additionalProperties: false
    properties:
      enabled: {type: boolean}
      labels: *strings
      namespace: {type: string, minLength: 1}
      prometheusUrl: {type: string, pattern: "^https?://"}
  httpRoute:
    type: object
    additionalProperties: false
    properties:
      parentRefs: *objects
      hostnames: {type: array, items: {type: string}}
      timeouts:
        type: [object, "null"]
        additionalProperties: false
        properties:
          request: &duration {type: [string, "null"], pattern: "^([0-9]{1,5}(h|m|s|ms)){1,4}$"}
          backendRequest: *duration
