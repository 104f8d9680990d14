"""The worker's state machine, which admits offers and takes each through restore, prefill and decode.

`machine` has the theory, the transition table and `WorkerMachine`. `events` are its inputs, `effects` its outputs,
and `state` its record of each assignment. `config` has its parameters and `fences` its guards. `shares` divides the
lanes and the KV cache among tenants, and `starvation` reserves capacity for requests that have waited too long.
`growth` decides when an answer's reservation grows, and `attempts` detects duplicate offers.

Nothing here does I/O or reads a clock, so the worker and the simulator (tests/simulator) run the same code.
"""
