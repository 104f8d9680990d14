"""The SSD tier: KV cache objects as files in a local directory, which survive a restart of the worker.

`tier` implements `StorageTier`, with its index and eviction. `files` manages the directory, `direct_io` reads and
writes single files, and `erasure` deletes a purged tenant's files. `stall_watch` notices system calls that hang.
"""
