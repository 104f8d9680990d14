"""The peer tier: KV cache in the RAM or on the SSD of another worker.

`directory` finds the worker to read from, and `client` reads from it. `server` answers the reads of other workers.
`pieces` encodes and decodes the messages between the two.
"""
