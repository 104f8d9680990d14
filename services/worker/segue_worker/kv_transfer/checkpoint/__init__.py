"""Saves newly computed KV cache chunks to the storage tiers, without delaying decode.

`checkpointer` runs the pipeline. `queue` tracks each chunk's stage and holds the write policy, and `limits` accounts
for memory and bandwidth; neither does I/O. `capture` copies a chunk out of the engine and encodes it, and `tracing`
adds checkpoints to their requests' traces.
"""
