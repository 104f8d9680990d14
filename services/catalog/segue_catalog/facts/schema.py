"""The catalog's keys and value encodings in etcd. This is a stored format, so changes must stay compatible.

In the keys, `<owner>` is a tenant's owner id, `<name>` a model name that clients request, and `<volume>` the id of a
worker's SSD chunk directory. `<holder>` identifies the lease under which an ingress runs background responses. A key
is permanent unless its entry says otherwise. "Leased" means that it expires with an etcd lease.

Models:

    models/<fingerprint>                 A variant, as a protobuf Model. It is collected when it is unused.
    names/<name>                         The name's fingerprints, as a JSON list, until SetName deletes the name.
    names-version                        Empty. It is rewritten when a name gains a variant, so that a running
                                         collection does not delete that variant.
    bundles/<name>                       The bundle and the context length to use while the name has no worker, as part
                                         of a protobuf Endpoint. It is deleted with the name.
    unused-bundles/<digest>              The Unix ms at which a bundle was found unused, or "deleting". It exists until
                                         the bundle is used again or deleted.

Workers:

    workers/<id>/epoch                   The latest epoch, in decimal. It is kept for 7 days, or while registered.
    workers/<id>/endpoint                The worker's address and variants, as a protobuf Endpoint. Leased.
    serving/<id>                         An Endpoint with only the id, epoch and volume. Its lease is longer, so that
                                         purges wait for the worker for as long as routers may use it.
    workers/cleanup-version              Random text. A change makes workers fetch the purges and retention limits.

KV cache. All of these keys can be deleted together, and rebuilt from the bucket:

    cache/chunks/<raw owner><raw hash>   A chunk's position and objects, as a protobuf StoredChunk, until it is removed.
    cache/ledger/<owner>/<random>        A usage delta, until it is merged. Their sum is the tenant's bytes and chunks.
    cache/rounds/<2 digits of owner>     The GC version. It is empty. Garbage collection rewrites it to make concurrent
                                         Publish transactions start over.
    cache/markers/<bucket>               The ownership record: a cluster id and a counter. The bucket has one too, and
                                         comparing them shows whether etcd still describes the bucket.

Retention and purges:

    retentions/<owner>                   A tenant's own limits, as JSON {idle_hours, max_age_hours}.
    purges/<owner>                       The tenant's latest purge, as a protobuf PurgeRecord.
    confirmations/volumes/<volume>       A worker's progress with purges, as a protobuf StoredConfirmation, for 7 days.
    confirmations/workers/<id>           The same, for a worker without a volume.

Stored responses:

    response-bytes/<owner>               The bytes of a tenant's responses, as JSON {used, written}, while it has any.
    image-bytes/<owner>                  The same, for its images that belong to no stored response.
    deleted-responses/<owner>/<id>       Empty. It ensures that a deleted response's bytes are subtracted once. Leased.

Background responses:

    background/leases/<holder>           Empty. It shows that the ingress is alive. Leased.
    background/journals/<holder>         The key of its journal, the object in the bucket that has the recent tokens.
                                         It is deleted once the lease has ended and the holder has no responses left.
    background/held/<holder>/<id>        A protobuf RunningResponse, until it ends or another ingress takes it over.
    background/responses/<owner>/<id>    The same, until it ends. An empty value marks a deleted response for a while.

Routing decisions and maintenance:

    decisions/<day>/<batch>              The BatchSummary of a batch in the bucket, for `decision_days` at most.
    decisions-size                       The total Size of all batches, in etcd and in the bucket.
    last-collection                      When garbage collection last finished, and where its search for orphans
                                         continues, as JSON {finished_ms, orphan_cursor}.
    locks/collection                     The catalog process that evicts and collects. Leased.

Days are counted from 1970-01-01 UTC. Only `<name>` and raw bytes can contain "/". Encodings are deterministic, so
values can be compared as bytes.
"""

from __future__ import annotations

import json
from dataclasses import dataclass

from google.protobuf.message import Message

MS_PER_HOUR = 3_600_000
MS_PER_DAY = 24 * MS_PER_HOUR


@dataclass(frozen=True, slots=True)
class Keys:
    """Builds etcd keys under `prefix`, which ends in "/".

    A plural, such as `models`, is the prefix of all keys of one kind. Some methods are named differently from their
    key, such as `gc_version` for `cache/rounds`. The methods follow the code's terms, while stored keys cannot change.
    """

    prefix: str

    def model(self, fingerprint: str) -> bytes:
        return self._join("models", fingerprint)

    @property
    def models(self) -> bytes:
        return self._join("models", "")

    def name(self, name: str) -> bytes:
        return self._join("names", name)

    @property
    def names(self) -> bytes:
        return self._join("names", "")

    def bundle(self, name: str) -> bytes:
        return self._join("bundles", name)

    @property
    def bundles(self) -> bytes:
        return self._join("bundles", "")

    @property
    def names_version(self) -> bytes:
        return self._join("names-version")

    def unused_bundle(self, digest: str) -> bytes:
        return self._join("unused-bundles", digest)

    @property
    def unused_bundles(self) -> bytes:
        return self._join("unused-bundles", "")

    def epoch(self, worker: str) -> bytes:
        return self._join("workers", worker, "epoch")

    def endpoint(self, worker: str) -> bytes:
        return self._join("workers", worker, "endpoint")

    def serving_worker(self, worker: str) -> bytes:
        return self._join("serving", worker)

    @property
    def serving_workers(self) -> bytes:
        return self._join("serving", "")

    @property
    def workers(self) -> bytes:
        return self._join("workers", "")

    def chunk(self, owner: str, chunk_hash: str = "") -> bytes:
        """Return a chunk's key or, given only the first digits of its hash or none, a key prefix."""
        return self.chunks + bytes.fromhex(owner + chunk_hash)

    @property
    def chunks(self) -> bytes:
        return self._join("cache", "chunks", "")

    def usage_deltas(self, owner: str = "") -> bytes:
        """Return the prefix of one tenant's usage deltas, or of all."""
        return self._join("cache", "ledger", f"{owner}/" if owner else "")

    def gc_version(self, owner: str) -> bytes:
        """Return the key of a tenant's GC version. Tenants share 256 such keys, so none ever needs to be deleted."""
        return self._join("cache", "rounds", owner[:2])

    def ownership(self, bucket: str) -> bytes:
        return self._join("cache", "markers", bucket)

    def retention(self, owner: str) -> bytes:
        return self._join("retentions", owner)

    @property
    def retentions(self) -> bytes:
        return self._join("retentions", "")

    def purge(self, owner: str) -> bytes:
        return self._join("purges", owner)

    @property
    def purges(self) -> bytes:
        return self._join("purges", "")

    @property
    def cleanup_version(self) -> bytes:
        return self._join("workers", "cleanup-version")  # The watch on `workers/` thus reports its changes too.

    def confirmation(self, worker: str, volume_id: str) -> bytes:
        """Return the key of a purge confirmation. It belongs to the volume if there is one, and else to the worker."""
        if volume_id:
            return self._join("confirmations", "volumes", volume_id)
        return self._join("confirmations", "workers", worker)

    @property
    def confirmations(self) -> bytes:
        return self._join("confirmations", "")

    def response_byte_count(self, owner: str) -> bytes:
        return self._join("response-bytes", owner)

    @property
    def response_byte_counts(self) -> bytes:
        return self._join("response-bytes", "")

    @property
    def image_byte_counts(self) -> bytes:
        return self._join("image-bytes", "")

    def deleted_response(self, owner: str, response_id: str) -> bytes:
        return self._join("deleted-responses", owner, response_id)

    def holder_lease(self, holder: str) -> bytes:
        return self._join("background", "leases", holder)

    @property
    def holder_leases(self) -> bytes:
        return self._join("background", "leases", "")

    def journal_pointer(self, holder: str) -> bytes:
        return self._join("background", "journals", holder)

    @property
    def journal_pointers(self) -> bytes:
        return self._join("background", "journals", "")

    def held_response(self, holder: str, response_id: str) -> bytes:
        return self._join("background", "held", holder, response_id)

    def held_responses(self, holder: str) -> bytes:
        return self._join("background", "held", holder, "")

    def running_response(self, owner: str, response_id: str) -> bytes:
        return self._join("background", "responses", owner, response_id)

    @property
    def all_running_responses(self) -> bytes:
        return self._join("background", "responses", "")

    def running_responses(self, owner: str) -> bytes:
        return self._join("background", "responses", owner, "")

    def decision(self, day: str, batch: str) -> bytes:
        return self._join("decisions", day, batch)

    @property
    def decisions(self) -> bytes:
        return self._join("decisions", "")

    @property
    def decisions_size(self) -> bytes:
        return self._join("decisions-size")

    @property
    def last_collection(self) -> bytes:
        return self._join("last-collection")

    @property
    def collection_lock(self) -> bytes:
        return self._join("locks", "collection")

    def split(self, key: bytes) -> list[str]:
        """Return the parts of a key after the prefix, such as `["workers", worker, "epoch"]`."""
        return key[len(self.prefix) :].decode().split("/")

    def _join(self, *parts: str) -> bytes:
        return (self.prefix + "/".join(parts)).encode()


def last_part(key: bytes) -> str:
    """Return the text after the last "/" of a key."""
    return key.rpartition(b"/")[2].decode()


def encode_proto(message: Message) -> bytes:
    return message.SerializeToString(deterministic=True)


def encode_json(value: object) -> bytes:
    return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()


def day_of(unix_ms: int) -> int:
    """Convert Unix milliseconds to days since 1970-01-01 UTC."""
    return unix_ms // MS_PER_DAY
