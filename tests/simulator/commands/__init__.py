"""The simulator's commands, which `tests.simulator.__main__` registers.

`run` and `fuzz` implement one command each. `files` loads and saves schedules, `outputs` validates output paths, and
`plots` draws the results.
"""
