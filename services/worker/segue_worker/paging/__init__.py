"""Page allocation and prefix caching for a paged KV cache. This is bookkeeping only: it has no tensors and no I/O.

`pool` draws the layout, and `sequence` has its records.

`pool.PagePool` is the entry point and holds the only lock. It is built from these modules:
    admission: Finds a request's cached prefix and reserves its pages, using `sizing`.
    evictor: Frees pages for `admission`, in the order that `eviction` defines.
    leaders: Finds an earlier request that is about to compute a request's prefix.
    restore: Tracks the pages that are being filled from storage.
    accounting: Owns the state, and edits the page tables of each sequence in step with the two modules below.
    allocator: The free list, states and reference counts of one layer group's pages.
    prefix_cache: Finds sequences by prefix hash.
    advertised: The prefixes that heartbeats report. The other engines use it too.

`tables`, `ranges` and `errors` hold the values that the pool returns and raises.
"""
