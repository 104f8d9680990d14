"""Get a model's files: all of them for a worker, and only the tokenizer's for the ingress.

`reference` parses `OWNER/NAME@REVISION`, and `hub` downloads it. Failures are `errors.ModelError`s.
"""
