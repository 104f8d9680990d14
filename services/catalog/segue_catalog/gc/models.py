"""Delete the bundles and the model records that neither a served name nor a registered worker refers to."""

from __future__ import annotations

import json
import re

from segue.contracts.v1.registration_pb2 import Endpoint
from segue_catalog.bundles import BUNDLES_PREFIX, DELETING
from segue_catalog.etcd.transaction import MAX_OPERATIONS, Delete, Put, Unchanged
from segue_catalog.facts.schema import MS_PER_DAY, encode_json, last_part
from segue_catalog.facts.workers import read_endpoints
from segue_catalog.gc.run import Phase, Run
from segue_catalog.parallel import batched

# A background response needs the bundle that it was accepted with, even after the last such worker has left.
UNUSED_BUNDLE_MS = 7 * MS_PER_DAY
# SetName can bring these back.
KEPT_UNUSED_MODELS = 64
_DELETION_TTL_S = 120
_BUNDLE_KEY = re.compile(rf"{BUNDLES_PREFIX}[0-9a-f]{{64}}")


async def remove_unused_bundles(run: Run) -> Phase:
    """Mark the unused bundles, and delete those that have been marked for `UNUSED_BUNDLE_MS`.

    A worker's PutBundle removes the mark, which protects a bundle between that call and the worker's registration.
    """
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
        elif mark.value == DELETING:
            continue
        elif digest not in unused:
            await run.write(unchanged, [Delete(key)])
        elif int(mark.value) + UNUSED_BUNDLE_MS <= run.now_ms:
            lease, _ = await run.etcd.grant_lease(_DELETION_TTL_S)
            claim = await run.write(unchanged, [Put(key, DELETING, lease)])
            if claim.succeeded:
                refused = await run.delete([BUNDLES_PREFIX + digest])
                # With its old mark, a bundle that remains is due again in the next run.
                await run.write([Unchanged(key, claim.revision)], [Put(key, mark.value) if refused else Delete(key)])
        yield


async def remove_unused_models(run: Run) -> Phase:
    """Delete the records of unused models, except for the newest `KEPT_UNUSED_MODELS`."""
    keys = run.keys
    # This is read first, so that a name which gains a model during the scans makes the deletions fail.
    names_unchanged = Unchanged.since_read(keys.names_version, await run.etcd.get(keys.names_version))
    used = {model async for page in run.etcd.scan(keys.names) for kv in page for model in json.loads(kv.value)}
    used |= {model for endpoint in await read_endpoints(run.etcd, keys) for model in endpoint.models}
    unused = [kv async for page in run.etcd.scan(keys.models) for kv in page if last_part(kv.key) not in used]
    unused.sort(key=lambda kv: kv.mod_revision, reverse=True)
    for batch in batched([] if run.dry_run else unused[KEPT_UNUSED_MODELS:], MAX_OPERATIONS):
        await run.write([names_unchanged], [Delete(kv.key) for kv in batch])
        yield
