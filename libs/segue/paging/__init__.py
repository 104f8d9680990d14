"""Page allocation and prefix caching for a paged KV cache. This is bookkeeping only: it has no tensors and no I/O.

Terms:
    page: KV cache for a fixed number of tokens (a block in vLLM).
    layer group: Layers with the same attention window and shape. Each group has its own pages and page tables.
    chunk: The 256 tokens that are stored and restored as a unit. A *tail* is a final, shorter chunk.
    sequence: One cached token sequence and its page tables. It outlives the requests that computed it.
    assignment: One attempt to run a request. It holds a *reservation* of pages, with which it extends one sequence.

`pool.PagePool` is the entry point and holds the only lock. It is built from these modules:
    admission: Finds a request's cached prefix and reserves its pages, using `sizing` and `eviction`.
    restore: Tracks the pages that are being filled from storage.
    accounting: Owns the state, and edits the page tables of each `sequence` in step with the two modules below.
    allocator: The free list, states and reference counts of one layer group's pages.
    prefix_cache: Finds sequences by prefix hash, and journals changes for heartbeats.
    integrity: Recounts all of that state, for tests and the simulator.

`tables`, `ranges` and `errors` hold the values that the pool returns and raises.
"""
