"""Find a model's files and identify its weights, for any engine and without PyTorch.

- `startup` gets a model for a starting worker, through `source`.
- `source` turns a model name into a local folder in two steps: the configuration and tokenizer, and then the weights.
- `reference` parses `OWNER/NAME@REVISION` and `s3://BUCKET/PREFIX`. `tiny` writes the test model.
- `download` fetches the weights from a `repository`, which is the `hub` or a `bucket`. `atomic` keeps an interrupted
  write from being used.
- `content` hashes the folder's weights, and `links` hides any others from the engine.

Failures are `segue.models.errors.ModelError`s.
"""
