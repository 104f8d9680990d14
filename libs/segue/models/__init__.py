"""The part of a model that the worker, the catalog and the ingress all handle.

`bundle` packs the files that a worker publishes for the ingress, and `template_variables` checks the defaults that it
adds for the chat template. Failures are `errors.ModelError`s. Downloads are in `segue_worker.models`.
"""
