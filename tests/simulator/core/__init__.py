"""Building blocks of the fault simulator.

`schedule` defines the input of a run, `schedule_json` its file format, and `workload` the tokens of its requests.
`event_queue` provides logical time, on which `network` and `storage` run. `event_log` formats a run as text.
"""
