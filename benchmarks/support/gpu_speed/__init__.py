"""A cluster at a GPU's speed, without a GPU. **Its figures are simulated, and were never measured on a GPU.**

The ingress, the router, the workers, the catalog, etcd and MinIO are the real programs, and token counts and times have
their full size. The engine sleeps for an H100's calculated steps. A token's KV cache has only 256 bytes, and every
bandwidth shrinks by the same factor, so a transfer takes as long as it would at full size.

It leaves out recurrent state, sliding windows, the SSD tier, and the CPU time of moving and hashing the full bytes.

    hardware   The assumed models and networks.
    engine     The engine that sleeps.
    network    Delays for peer reads, S3 reads and uploads.
    scaling    Shrinks the worker's own sizes and bandwidths.
    worker     The worker process that combines these.
    cluster    Starts a cluster of such workers.
"""
