"""The native engine: Hugging Face models on PyTorch, with paged attention and continuous batching.

- `factory` loads the model, sizes the KV cache, and builds the engine.
- `engine` implements the engine interface on top of `engines/paged`.
- `runtime` has the step loop, which runs on its own thread, and the sampler.
- `copies` moves chunks between the device and host memory.
- `device` chooses the device, and explains its failures at startup.
- `model` checks, fingerprints and loads a model.
- `attention` has the KV cache tensors and the paged attention over them.
"""
