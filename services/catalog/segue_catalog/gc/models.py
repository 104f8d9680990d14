"""Delete the bundles and the model records that neither a served name nor a registered worker refers to.

A bundle is deleted in steps. Its mark, the etcd key `unused-bundles/<digest>`, records the current step:

    no mark  --found unused-->  the Unix time  --a week later-->  DELETING  --object deleted-->  no mark

A worker calls PutBundle before it registers. If the mark is a time, that call removes it, so that the bundle is not
deleted before the registration. If the mark is DELETING, the call fails, so that the deletion cannot hit a new upload.
"""

from __future__ import annotations

import json
import re

from segue.contracts.v1.registration_pb2 import Endpoint
from segue_catalog.bundles import BUNDLES_PREFIX, DELETING
from segue_catalog.etcd.transaction import MAX_OPERATIONS, Delete, KeyValue, Put, Unchanged
from segue_catalog.facts.schema import MS_PER_DAY, encode_json, last_part
from segue_catalog.facts.workers import read_endpoints
from segue_catalog.gc.run import Phase, Run
from segue_catalog.parallel import batched

# A background response needs the bundle that it was accepted with, even after the last such worker has left.
UNUSED_BUNDLE_MS = 7 * MS_PER_DAY
# The newest unused models are kept, so that an operator can give them a name again with SetName.
KEPT_UNUSED_MODELS = 64
_DELETION_TTL_S = 120
_BUNDLE_KEY = re.compile(rf"{BUNDLES_PREFIX}[0-9a-f]{{64}}")


async def remove_unused_bundles(run: Run) -> Phase:
    """Mark the unused bundles, and delete the bundles that have been marked for `UNUSED_BUNDLE_MS`."""
    if run.dry_run:
        return
    marks = {last_part(kv.key): kv async for page in run.etcd.scan(run.keys.unused_bundles) for kv in page}
    used = {endpoint.bundle for endpoint in await read_endpoints(run.etcd, run.keys)}
    used |= {Endpoint.FromString(kv.value).bundle async for page in run.etcd.scan(run.keys.bundles) for kv in page}
    listed = [item.key async for page in run.store.list(BUNDLES_PREFIX) for item in page]
    unused = {key.removeprefix(BUNDLES_PREFIX) for key in listed if _BUNDLE_KEY.fullmatch(key)} - used

    for digest in sorted(unused | marks.keys()):
        key = run.keys.unused_bundle(digest)
        mark = marks.get(digest)
        unchanged = [Unchanged.since_read(key, mark)]
        if mark is None:
            await run.write(unchanged, [Put(key, encode_json(run.now_ms))])
        elif mark.value == DELETING:  # Another run is deleting the bundle.
            continue
        elif digest not in unused:  # The bundle is in use again, or is gone.
            await run.write(unchanged, [Delete(key)])
        elif int(mark.value) + UNUSED_BUNDLE_MS <= run.now_ms:
            await _delete_bundle(run, digest, mark)
        yield


async def _delete_bundle(run: Run, digest: str, mark: KeyValue) -> None:
    """Delete a bundle, unless a worker has removed its mark in the meantime."""
    # The lease removes DELETING if this process dies, so that workers can upload the bundle again.
    lease, _ = await run.etcd.grant_lease(_DELETION_TTL_S)
    claim = await run.write([Unchanged(mark.key, mark.mod_revision)], [Put(mark.key, DELETING, lease)])
    if not claim.succeeded:
        return

    refused = await run.delete([BUNDLES_PREFIX + digest])
    # A bundle that the store fails to delete gets its old mark back, so that the next run tries again.
    write = Put(mark.key, mark.value) if refused else Delete(mark.key)
    await run.write([Unchanged(mark.key, claim.revision)], [write])


async def remove_unused_models(run: Run) -> Phase:
    """Delete the records of unused models, except for the newest `KEPT_UNUSED_MODELS`."""
    keys = run.keys
    # `names_version` is rewritten whenever a served name gains a model. It is read before the scans, so that such a
    # change during them makes the deletions fail.
    names_unchanged = Unchanged.since_read(keys.names_version, await run.etcd.get(keys.names_version))
    used = {model async for page in run.etcd.scan(keys.names) for kv in page for model in json.loads(kv.value)}
    used |= {model for endpoint in await read_endpoints(run.etcd, keys) for model in endpoint.models}
    unused = [kv async for page in run.etcd.scan(keys.models) for kv in page if last_part(kv.key) not in used]
    unused.sort(key=lambda kv: kv.mod_revision, reverse=True)
    if run.dry_run:
        return

    for batch in batched(unused[KEPT_UNUSED_MODELS:], MAX_OPERATIONS):
        await run.write([names_unchanged], [Delete(kv.key) for kv in batch])
        yield
