"""The process scaffolding that all Segue services share.

A service's `__main__` calls `lifecycle.main(Settings, build)`. That reads the `settings` with `settings_loader`, sets
up `logs`, `metrics` and `telemetry`, and starts a `grpc_server`, whose `interceptors` turn `errors` into gRPC statuses.
It all runs on the `event_loop`. With `startup`, `build` waits for the service's dependencies.

Clients use `channel` to connect and `watch` to follow a stream. `failover` moves a `switching_channel` away from
a server that cannot work, and a `repeating_channel` also repeats the calls that such a server did not answer.
`transport` holds the TLS and keepalive options that clients and servers must agree on.
`access` lists the RPCs that each role may call, and `auth` enforces that list.
`version` refuses a peer that speaks another version of the protocol. `machine` finds the usable cores and memory,
and `malloc` tunes the C library's allocator.
"""
