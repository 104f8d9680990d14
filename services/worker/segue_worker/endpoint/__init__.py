"""The worker's interface to routers and the catalog.

Requests arrive on a router's tunnel (`attach`) or as direct gRPC calls (`servicer`) and pass `validation`. The
`interpreter` runs them on the engine, answers through `token_batcher` and `sinks`, and records spans with `tracing`.
`errors` defines the gRPC errors.

`observer` collects the worker's state and `heartbeats` sends it to routers. `registration` keeps the worker listed in
the catalog at its `address`, and `drain` takes it out of service. `watchdog` detects a hung engine or stream,
and `pace` times the engine's steps.
"""
