"""Eviction, garbage collection, and the jobs that reconcile etcd with the bucket: purge, repair and rebuild.

- `upkeep` runs the background work, under a `lock` where one process is enough.
- `collector` runs the jobs phase by phase. The phases share the state in `run`.
- `ranking` decides which of a tenant's chunks go, `eviction` decides which tenant's, and `removal` deletes them.
- `orphans` finds the objects without a record, `repair` the records without an object, and `rebuild` recreates records.
- `ownership` stops all collection when etcd and the bucket do not belong together.
- The other modules each remove one kind of old item.

Every change is conditional on what was read, so jobs can overlap, and can crash at any point.
"""
