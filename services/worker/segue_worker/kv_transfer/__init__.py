"""Moves KV cache between the engine and the storage tiers: RAM, SSD, peer workers and S3.

Two computations of an object can differ in rounding, and thus in content id. Any of them is valid for a restore.

- `base` is the interface that the endpoint uses. `storage` implements it by connecting the parts below, and `null`
  implements it without storing anything.
- `restore` loads stored chunks into the engine, and `checkpoint` saves newly computed ones.
- `standby` keeps copies of long conversations in other workers' RAM.
- `cleanup` applies purges and retention.
- `tiers` implements the tiers and decides where an object is read from. New tiers are added there.
- `catalog` makes the calls to the catalog service.
- `settings`, `metrics`, `retry` (the backoff of failed calls) and `threads` are shared by these parts.

The engine is reached only through `engines.base.KVConnector`.
"""
