"""The values that the services exchange, and the parts that their state machines share. Nothing here does I/O.

- `messages` and `catalog_facts` are immutable values that mirror the protos. `wire/` encodes them.
- `fences` ignores and counts late or duplicate events, and `inbox` passes events to a machine one at a time.
- `restore_costs` has the choice between restoring and prefill, which routers and workers both make.
- `errors` has the exceptions.

The machines themselves are `segue_router.controller` and `segue_worker.controller`.
"""
