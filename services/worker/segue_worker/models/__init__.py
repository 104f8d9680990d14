"""Find a model's files and identify its weights, for any engine and without PyTorch.

`source` turns a model name into a local folder, using `segue.models.hub` or the `tiny` test model.
`startup` runs it for a starting worker, and retries during an outage of the hub.
`content` hashes the folder's weights. Failures are `segue.models.errors.ModelError`s.
"""
