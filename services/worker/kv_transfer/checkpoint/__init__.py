"""Saves newly computed KV cache chunks to the storage tiers, without delaying decode.

`checkpointer` runs the pipeline. `queue` tracks each chunk's stage without I/O, `capture` copies a chunk out of the
engine and encodes it, and `tracing` adds checkpoints to their requests' traces.
"""
