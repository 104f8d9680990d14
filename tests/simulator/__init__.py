"""A deterministic fault simulator for the state machines. It needs no GPU, model, network or clock (README.md).

It runs the production state machines, routing and page pool under injected faults. Each of its layers imports
only the ones listed before it:

- `core/`: logical time, schedules, the network and storage.
- `checks/`: the invariants and the checkers that enforce them.
- `nodes/`: the simulated ingress, routers and workers.
- `faults/`: fault injection.
- `world` runs one schedule, and `metrics` summarizes the run. `scenarios/` has hand-written schedules.
- `fuzz/`: random schedules and shrinking of failures.
- `commands/`: the command line, which reads and writes files and draws plots.

`tests/` runs the scenarios and the fuzzer under pytest.
"""
