"""Check, identify and load a model folder that `segue_worker.models` has found.

`families` lists the supported architectures and refuses other features. `descriptor` reads the architecture from the
config, `identity` derives the fingerprint under which KV cache is stored, and `load` puts the weights on a device.
On an x86 CPU, `linear` then packs them for faster matrix products.
"""
