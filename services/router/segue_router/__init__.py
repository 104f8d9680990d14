"""The router service, which assigns each request to the worker with the lowest predicted time to first token.

The decisions are made by the I/O-free state machine in `segue_router.controller`. This package provides its I/O.

- `api` receives requests from ingresses and operators.
- `interpreter` feeds events to the state machine and applies the effects that it returns.
- `planner` ranks the workers for a request, with model and chunk metadata from `catalog`.
- `decisions` records where requests went.
- `workers` sends offers, receives tokens and tracks heartbeats, over the tunnels that `pool` keeps open.

`server` builds these components and shuts them down.
"""
