"""Find a model's files and identify its weights, for any engine and without PyTorch.

`source` turns a model name into a local folder in two steps, the small files and then the weights, which `download`
fetches. `tiny` writes the test model. `startup` runs both steps for a starting worker.
`content` hashes the folder's weights. Failures are `segue.models.errors.ModelError`s.
"""
