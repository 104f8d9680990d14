"""Garbage collection, and the other jobs that reconcile etcd with the bucket: purge, repair and rebuild.

`collector` takes the cluster-wide `lock` and drives these phases, which share the state in `run`:

1. `chunks` removes the chunk records that `marking` selects, children first. `tails` finds superseded tails for it.
2. `objects` finds orphaned objects, and deletes unreferenced objects after a grace period.
3. `decisions` deletes old routing decisions, and `responses` deletes expired responses.
4. `objects` aborts abandoned multipart uploads.
5. `confirmations` forgets the purge progress of workers and volumes that are gone, and `epochs` their epochs.

Records are removed before their objects, so a run can crash at any point and the next run finishes its work.

`repair` finds records whose objects are missing, and `rebuild` recreates records from objects. `ownership` prevents
deletions when etcd and the bucket do not belong together.
"""
