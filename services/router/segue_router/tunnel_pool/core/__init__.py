"""The router's use of the tunnel pool (`segue_router.tunnel_pool`), which carries all traffic to workers.

- `worker_pool`: gives the pool the catalog's endpoint map and dials workers over gRPC.
- `admin`: the operator RPCs GetPool, DrainEndpoint, SwapGeneration and SetPoolPolicy.
- `status`: converts the pool's telemetry to the protobuf message that GetPool returns.
- `metrics`: exports the same telemetry to Prometheus.
"""
