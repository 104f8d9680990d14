"""The fault simulator's invariants and their checkers.

`invariants` lists the properties. `router`, `crashes`, `worker`, `heartbeats`, `tokens`, `pages` and `storage` check
them. The checkers keep their own records instead of trusting the code under test. `coverage` counts the behaviours a
run reached. `pool_integrity` recounts a page pool's internal state, also for the worker's tests.
"""
