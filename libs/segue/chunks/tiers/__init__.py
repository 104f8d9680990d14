"""The storage tiers for KV cache chunks.

- `ram` is the memory through which every object passes, and `extents` divides it.
- `base` defines the interface of the other tiers, which are read into RAM: `ssd`, `peer` and `object_store`.
- The RAM and SSD tiers share `cache_index` for capacity and `eviction` for the choice of victims.
- `ssd_files`, `direct_io` and `ssd_erasure` make the SSD tier's system calls. `stall_watch` notices those that hang.
- `peer_pieces` encodes and decodes the messages of a transfer between peers.

To add a tier, implement `base.StorageTier` (or `base.Source` if it is read-only), add a `TierKind`, and add it to the
`harness` fixture of the conformance tests. The worker opens its tiers in `segue_worker.kv_transfer.tiers`.
"""
