"""`segue sim`: commands for the simulators in `segue.simulation`.

`run`, `fuzz` and `trace` implement one command each, and `app` registers them. `files` loads and saves schedules,
`outputs` validates output paths, and `plots` draws the results.
"""
