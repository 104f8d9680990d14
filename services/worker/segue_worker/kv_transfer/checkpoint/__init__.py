"""Saves newly computed KV cache chunks to the storage tiers, without delaying decode.

Start with `checkpointer`, which runs the pipeline and draws a chunk's way from the device to S3. It uses:

- `queue`: the stage of each chunk, and the choice of which chunk goes next or is dropped.
- `retries`: the cases in which a chunk that is not durable is enqueued again.
- `prompts`: the record of which chunks each admitted request uses.
- `capture`: the copy from the engine into the RAM tier.
- `pacer`: the limit on upload bandwidth.
- `recent`: the chunks that a drain uploads, on a worker that uploads only then.
- `unpublished`: the cleanup of objects that were uploaded but never published.
"""
