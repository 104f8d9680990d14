"""Every use of vLLM's internals, none of which is a stable interface. Review this package for each new vLLM version.

It is imported only under vLLM's interpreter, in the host and in the ranks. vLLM's objects are typed as `Any`, because
the worker's environment lacks vLLM.

- `config`: engine arguments and the set-up of the process.
- `core`: the engine core and its scheduler.
- `pool`: the block pool and prefix cache.
- `budget`: the blocks that each request can take.
- `requests`: requests, outputs and grammar masks.
- `runner_patches`: changes to the sampling in each rank's model runner.
- `images`: the multimodal processor, and the features of a request.
- `speculation`: draft tokens.
- `cache`: the model's properties and each rank's KV cache tensors.
- `versions`: every difference between the supported versions.
- `names`: checks that make a missing name an error at start-up.
"""
