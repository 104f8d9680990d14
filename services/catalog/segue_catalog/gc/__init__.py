"""Eviction, garbage collection, and the jobs that reconcile etcd with the bucket: purge, repair and rebuild.

- `upkeep` runs the periodic tasks. A `lock` selects one catalog process for the tasks that need only one.
- `collector` lists the phases of each job in order. Start there. The phases share the state in `run`.
- `eviction` decides how much each tenant loses, `ranking` decides which chunks, and `removal` deletes them.
- `orphans` finds the objects without a record, `repair` the records without an object, and `rebuild` recreates records.
- `ownership` stops all collection when etcd and the bucket do not belong together.
- `decisions`, `images`, `journals`, `models`, `responses` and `workers` each remove one kind of old item.
- `compaction` discards etcd's history.
- `counts` corrects the tenants' byte counts of responses and images.

Every change is conditional on what was read, so jobs can overlap, and can crash at any point.
"""
