"""`segue sim`: commands for the fault simulator in `segue.simulation`.

`run` and `fuzz` implement one command each, and `app` registers them. `files` loads and saves schedules,
`outputs` validates output paths, and `plots` draws the results.
"""
