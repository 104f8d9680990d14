"""The native engine: Hugging Face models on PyTorch, with paged attention and continuous batching.

`factory` loads a `model`, sizes the KV cache for the `device`, and builds `engine.NativeEngine`. The engine runs the
step loop in `runtime` on its own thread, and `upload` copies restored chunks to the device in `fragments`.
"""
