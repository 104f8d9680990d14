"""The tunnel pool's state machine, which uses no I/O, clock or global randomness.

`machine.PoolCore` takes `events` and returns effects. It combines these components, each of which owns one part of the
state:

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
