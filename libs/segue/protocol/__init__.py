"""The controller: all decisions about where and how a request runs, without I/O, clocks or randomness.

The router and worker services feed events to these state machines and carry out the effects they return. The code that
does so is called the interpreter. The simulator (`tests.simulator`) interprets the same machines under logical time.

- `router/`: the state machine that offers a request to workers, retries, and resumes interrupted streams.
- `worker/`: the state machine that admits an offer and takes it through restore, prefill and decode.
- `routing/`: the ranking of workers by predicted time to first token.
- `discovery`: the router's registry of live worker processes.
- `feedback`: load and latency reports from the router machine to `routing/`.
- `protocol` and `catalog_facts`: immutable values that mirror the protos. `wire/` encodes them.
- `fences`, `inbox`, `errors` and `knobs`: guards, event ordering, exceptions and tuning parameters.
"""
