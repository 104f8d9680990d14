"""Saves newly computed KV cache chunks to the storage tiers, without delaying decode.

A checkpoint saves one chunk. A range (`CheckpointRange`) is one sequence's request for that, and the ranges of the same
chunk share a checkpoint. A chunk's window is its part in the sparse layer groups. It has a checkpoint of its own, so a
range with `with_window` set enqueues two. A checkpoint is settled when it ends with an `Outcome`. A chunk is reused
once it appears in the prompt of a later request.

Start with `checkpointer`, which runs the pipeline and draws a chunk's way from the device to S3. It uses:

- `queue`: the stage of each chunk, and the choice of which chunk goes next or is dropped.
- `retries`: the cases in which a chunk that is not durable is enqueued again.
- `prompts`: the record of which chunks each admitted request uses.
- `short_sequences`: the rule for sequences that are not worth storing.
- `capture`: the copy from the engine into the RAM tier.
- `linger`: how long captured chunks wait, so that one catalog call serves several.
- `pacer`: the limit on upload bandwidth.
- `recent`: the chunks that a drain uploads, on a worker that uploads only then.
- `unpublished`: the cleanup of objects that were uploaded but never published.
"""
