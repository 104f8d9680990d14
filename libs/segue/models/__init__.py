"""Get a model's files: all of them for a worker, and only those that concern text for the ingress.

`reference` parses `OWNER/NAME@REVISION`, and `hub` downloads it for a worker. `bundle` packs the files that a worker
publishes for the ingress. Failures are `errors.ModelError`s.
"""
