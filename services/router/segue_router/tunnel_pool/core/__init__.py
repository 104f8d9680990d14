"""The tunnel pool's state machine, which uses no I/O, clock or global randomness.

`machine.PoolCore` takes `events` and returns effects. Start at its `_reconcile`. It combines these components, each of
which owns one part of the state and answers one question:

- `endpoints`: which worker endpoints should be connected?
- `floor`: how many writers (tunnels) should each endpoint have?
- `inventory`: which writers exist, and is each of them Warm, Active or Draining?
- `dialing`: which dials are needed, and in which order?
- `refill`: which dials may start now, given backoff and quarantine?
- `replacement`: is a single writer being replaced?
- `generation`: can a whole new set of writers replace the old set?
- `selection`: which writer carries a new route?
- `readiness`: should the router get traffic, and how far has shutdown got?

`model` holds shared value types, `policy` the settings, and `telemetry` a read-only snapshot of the core.
"""
