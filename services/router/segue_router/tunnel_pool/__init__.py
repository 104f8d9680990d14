"""The tunnel pool: keeps a few long-lived tunnels from the router to each worker and binds requests to them.

The pool treats payloads as opaque bytes. It has these parts:

- `core/` is the state machine that decides which tunnels to open, use and close.
- `pool.TunnelPool` feeds it events and does the I/O that it asks for.
- `status` converts the pool's telemetry to the message that GetPool returns, and `metrics` exports it to Prometheus.

`segue_router.workers.tunnels` gives the pool the catalog's endpoint map, and dials the workers over gRPC.
"""
