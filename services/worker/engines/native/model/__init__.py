"""Find, identify and load a model.

`source` turns a model name into a local folder, using `hub`, `gguf_convert` or the `tiny` test model; `prepare` does
the same as a command. `descriptor` reads the architecture, `identity` derives the fingerprint under which KV cache
is stored, and `load` puts the weights on a device. Failures are `errors.ModelError`s.
"""
