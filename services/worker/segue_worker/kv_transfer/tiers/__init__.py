"""The storage tiers for KV cache outside the device: host RAM, local SSD, peer workers and S3.

Every object passes through RAM, and is verified there. The tiers' own reads, writes and allocations block, so they run
on threads and never on the event loop.

                     ┌──▶ SSD
    device ◀──▶ RAM ◀┼──▶ S3
                     └─── peers (the RAM and SSD of other workers)

The tiers:

- `base` defines the interface of the tiers that are read into RAM, `errors` their failures and `metrics` their counts.
- `local` is the RAM tier, and the cache that RAM and the SSD form together.
- `ssd`, `peer` and `object_store` are the other tiers. They move bytes without checking them.

Reading from them:

- `tier_set` opens all tiers and ranks them for each read.
- `hedged_read` gets one object from the first source that delivers it. `hedging` decides when to try another.
- `shared_reads` has the threads, cooldowns and limits that all such reads share.
- `verification` reads an object into RAM, and checks it there.

To add a tier:

1. Implement `base.StorageTier`, or `base.Source` if it is read-only. Add a `TierKind` and a `Tier` of the same name,
   and add the tier to the `harness` fixture of the conformance tests.
2. In `tier_set`, open it in `open_tiers`, and list it in `TierSet.read_candidates`, `meters`, `export` and `aclose`.
   Give a remote tier an entry in `_REMOTE_PENALTY`. Restores then use it like any other.
3. If it is a cache, fill it in `LocalCache.write_behind`, which receives every checkpointed or downloaded object.
"""
