"""The worker's state machine, which admits offers and takes each through restore, prefill and decode.

`machine` has the theory, the transition table and `WorkerMachine`. `events` are its inputs, `effects` its outputs,
and `state` its record of each assignment. `shares` divides the lanes and the KV cache among tenants, and
`saved_room` keeps room for requests that have waited too long.
"""
