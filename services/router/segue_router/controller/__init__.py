"""The router's state machine, which takes a request from submission to its final delivery.

`machine` has the theory, the transition table and `RouterMachine`. `events` are its inputs, `effects` its outputs, and
`state` its record of each request. `config` are its parameters and `fences` its guards. `output` is the data plane,
which relays an attempt's later tokens.

The machine uses `fair_queue` for all requests that wait, `offer_windows` to limit unanswered offers, `backlog` to shed
overload, `handovers` to move streams off workers that are leaving, and `quarantine` to retry or refuse prompts that
may crash workers. Workers are ranked in `segue_router.routing`.

Nothing here does I/O or reads a clock, so the router and the simulator (tests/simulator) run the same code.
"""
