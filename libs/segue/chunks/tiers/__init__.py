"""The storage tiers for KV cache chunks.

`base` defines the interface, which `ram`, `ssd`, `peer` and `object_store` implement. The RAM and SSD tiers share
`cache_index` for capacity and `eviction` for the choice of victims. `ssd_files` and `direct_io` make the SSD tier's
system calls, and `stall_watch` notices those that hang.

To add a tier, implement `base.StorageTier` (or `base.Source` if it is read-only), add a `TierKind`, and add it to the
`harness` fixture of the conformance tests. The worker opens its tiers in `segue_worker.kv_transfer.tiers`.
"""
