"""Loads stored KV cache into the engine, so that a prompt's cached prefix need not be prefilled.

Each module calls the next:

    manager            one request: plans again for a shorter prefix if a chunk is unavailable
    restorer           one plan: copies its chunks to the device in order
    read_ahead         one plan: fetches its chunks ahead of those copies
    fetcher            one chunk: shares fetches between restores, and bounds their memory
    tiers.hedged_read  one object: reads it into RAM from the first source that delivers it

`queue` decides which restore may fetch next, by the remaining time that `estimate` predicts. `budget` defines when
prefill has become the better choice, and `deadline` applies that to a running plan. `costs` reports the tiers' speeds
to the routers.
"""
