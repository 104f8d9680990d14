"""Get a model's files: all of them for a worker, and only those that concern text for the ingress.

`reference` parses `OWNER/NAME@REVISION` and `s3://BUCKET/PREFIX`. `hub` and `bucket` download their files for a worker,
behind the interface in `repository`, and `atomic` keeps an interrupted write from being used. `bundle` packs the files
that a worker publishes for the ingress. Failures are `errors.ModelError`s.
"""
