"""Loads stored KV cache into the engine, so that a prompt's cached prefix need not be prefilled.

Each module calls the next:

- `manager` owns a request's restore, and plans again for a shorter prefix if a chunk is unavailable.
- `restorer` runs one plan: it prefetches objects and loads the chunks in order.
- `fetcher` shares fetches between restores and bounds their memory. It reads through `tiers.hedged_read`.

`queue` decides which restore may fetch next, and `budget` when prefill has become the better choice. `costs` reports
the tiers' speeds to the routers.
"""
