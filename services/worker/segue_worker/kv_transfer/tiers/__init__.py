"""The storage tiers as this worker uses them. The tiers themselves are implemented in `segue.chunks.tiers`.

- `tier_set` opens all tiers and ranks them for each read. **A new tier is wired in there.**
- `hedged_read` gets one verified object into RAM from the first source that delivers it.
- `local_cache` owns the RAM and SSD tiers and writes the SSD from RAM. `journal` tracks their contents for heartbeats.
- `peers` finds the workers to read from, and `peer_server` answers their reads.
"""
