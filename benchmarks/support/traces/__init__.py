"""Trace replay (README.md): compare routing policies on a trace of requests and simulated workers.

`trace_file` reads recorded requests, and `generator` makes up similar ones. `cluster` sends them through one of the
`policies` to simulated workers (`worker`), which have a tiered KV `cache` and calculated `costs`. `replay` sets up and
summarizes one such run, and `comparison` runs a grid of them.

This simulator measures performance and has no failures. It runs the real routing code but not the router state machine.
If no worker has room, a request waits at its router in the order of arrival, and is never shed.
"""
