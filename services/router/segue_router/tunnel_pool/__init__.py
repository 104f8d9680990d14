"""The tunnel pool: keeps a few long-lived tunnels from a router to each worker and binds requests to them.

A *writer* is one tunnel (`segue.tunnel`) in the pool, and a *route* is one request on it. A *cell* is the set of
endpoints that serve one model in one zone. The pool treats payloads as opaque bytes.

`pool.TunnelPool` is the entry point and does all I/O. It passes `events` to the state machine `core.PoolCore` and
applies the effects that come back. The core combines these components, each of which owns one part of the state:

- `endpoints`: the endpoints that should be connected.
- `floor`: the target number of writers for each endpoint.
- `refill`: dials, backoff, quarantine and probes.
- `inventory`: the existing writers, their contour (Warm, Active or Draining) and the coverage they provide.
- `replacement`: replacing a single writer.
- `generation`: replacing the whole set of writers atomically.
- `selection`: choosing the writer for a new route.
- `readiness`: readiness and the shutdown stages.

`model` holds shared value types, `policy` the settings, and `telemetry` a read-only snapshot of the core.
"""
