"""The KV cache that this worker holds itself, in RAM and on its SSD.

- `ram` is the memory through which every object passes, and `extents` divides it.
- `cache` owns the RAM and SSD tiers, and writes the SSD from RAM. `journal` tracks their contents for heartbeats.
- Both tiers use `cache_index` for their capacity and `eviction` for the choice of victims.
"""
