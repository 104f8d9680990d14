"""The native engine: Hugging Face models on PyTorch, with paged attention and continuous batching.

`factory` loads a `model`, sizes the KV cache for the `device`, tunes `malloc`, and builds `engine.NativeEngine`. The
engine runs the step loop in `runtime` on its own thread, and `copies` moves chunks to and from the device. Both
`model` and `runtime` build on `attention`, which holds the KV cache tensors and the paged attention over them.
"""
