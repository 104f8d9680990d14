"""Storage for KV cache chunks outside the GPU: host RAM, local SSD, other workers and S3.

A chunk is the KV cache of a run of tokens, stored as one object per layer group (see `segue.continuation`).

- `tiers` holds the storage interface and its implementations, which move bytes without checking them.
- `verification.read_into_ram` reads an object from any other tier into RAM, and checks it there.
- `cost` measures each tier's latency and bandwidth, and `hedging` decides when to try a second tier.
- `gate` limits the bytes in flight, and `errors` lists the ways a tier can fail.
- `daemon_executor` runs calls that may hang.

Reads, writes and allocations block, so call them from worker threads and never on an event loop.
"""
