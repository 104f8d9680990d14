"""Moves KV cache between the engine and the storage tiers: RAM, SSD, peer workers and S3.

`restore` loads stored chunks into the engine, `checkpoint` saves newly computed ones, and `placement` copies or removes
chunks at the catalog's request. `storage` opens the tiers and connects these parts. `base` is the interface that the
endpoint uses, and `null` implements it without storage. The engine is reached only through `engines.base.KVConnector`.
"""
