"""The part of a model that the worker, the catalog and the ingress all handle.

`bundle` packs the files that a worker publishes for the ingress, after `tokenizer_files` has merged their tokens.
`template_variables` and `sampling_defaults` check the defaults that an operator adds.

Failures are `errors.ModelError`s. Downloads are in `segue_worker.models`.
"""
