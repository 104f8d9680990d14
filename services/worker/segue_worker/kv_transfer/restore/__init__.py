"""Loads stored KV cache into the engine, so that a prompt's cached prefix need not be prefilled.

Each module calls the next:

    manager            one request: plans again for a shorter prefix if a chunk is unavailable
    restorer           one plan: fetches chunks ahead, and copies them to the device in order
    fetcher            one chunk: shares fetches between restores, and bounds their memory
    tiers.hedged_read  one object: reads it into RAM from the first source that delivers it

`queue` decides which restore may fetch next, and `budget` decides when prefill has become the better choice. `costs`
reports the tiers' speeds to the routers.
"""
