"""Applies purges and retention to everything that this worker holds.

`cleaner` follows the catalog's rules and reports the progress. `eraser` deletes from the checkpoint queue, RAM and SSD,
and applies the retention limits.
"""
