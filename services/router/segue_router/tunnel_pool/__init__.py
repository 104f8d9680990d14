"""The tunnel pool: keeps a few long-lived tunnels from the router to each worker and binds requests to them.

A *writer* is one tunnel (`segue.tunnel`) in the pool, and a *route* is one request on it. A *cell* is the set of
endpoints that serve one model in one zone. The pool treats payloads as opaque bytes.

- `core/` is the state machine that decides which tunnels to open, use and close.
- `pool.TunnelPool` feeds it events and does the I/O that it asks for.
- `status` converts the pool's telemetry to the message that GetPool returns, and `metrics` exports it to Prometheus.

`segue_router.workers.tunnels` gives the pool the catalog's endpoint map, and dials the workers over gRPC.
"""
