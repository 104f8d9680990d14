"""Trace replay (README.md): compare routing policies on a trace of requests and simulated workers.

`trace_file` reads recorded requests, and `generator` makes up similar ones. `cluster` sends them through one of the
`policies` to simulated workers (`worker`), which have a tiered KV `cache` and fixed `costs`. `replay` sets up and
summarizes one such run, and `comparison` runs a grid of them. `hit_rate` is a simpler, untimed comparison of cache hit
rates.

This simulator measures performance and has no failures. It runs the real routing code but not the router state machine,
so offers are never declined and requests never wait at the router.
"""
