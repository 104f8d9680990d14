"""The catalog's keys and value encodings in etcd. This is a stored format, so changes must stay compatible.

    Key under the prefix                       Value                                      Lifetime
    models/<fingerprint>                       protobuf Model                             while used, see gc/models
    names/<served name>                        JSON list of fingerprints                  until SetName deletes it
    names-version                              empty, written whenever a name changes     permanent
    bundles/<served name>                      part of the newest worker's Endpoint       as the name
    unused-bundles/<digest>                    Unix ms when found unused, or "deleting"   until used or deleted
    workers/<id>/epoch                         decimal number                             7 days from registration,
                                                                                          or while registered
    workers/<id>/endpoint                      protobuf Endpoint                          lease
    workers/cleanup-version                    random text, see CleanupRules              permanent
    serving/<id>                               the id, epoch and volume of an Endpoint    lease, see facts/workers.py
    cache/chunks/<raw owner><raw hash>         protobuf StoredChunk                       until evicted or expired
    cache/ledger/<owner>/<random>              a usage delta, see chunks/budget.py        until merged
    cache/rounds/<2 digits of owner>           the GC version, see chunks/records.py      permanent
    cache/markers/<bucket>                     ownership record, see gc/ownership.py      permanent
    retentions/<owner>                         JSON {idle_hours, max_age_hours}           permanent
    purges/<owner>                             protobuf PurgeRecord                       permanent
    confirmations/volumes/<volume>             protobuf StoredConfirmation                7 days
    confirmations/workers/<id>                 the same, for a worker without a volume    7 days
    response-bytes/<owner>                     JSON {used, written}                       while it has responses
    image-bytes/<owner>                        the same, for temporary images              while it has any
    deleted-responses/<owner>/<id>             empty, see facts/tenant_bytes.py           lease
    background/leases/<holder>                 empty, see facts/leaseholders.py           lease
    background/journals/<holder>               the key of its journal in the bucket       until all is claimed
    background/held/<holder>/<id>              protobuf RunningResponse                   until it ends or is claimed
    background/responses/<owner>/<id>          the same, or empty as a tombstone          until it ends, or lease
    decisions/<day>/<batch>                    BatchSummary of a batch in the bucket      decision_days at most
    decisions-size                             their total Size                           permanent
    last-collection                            JSON {finished_ms, orphan_cursor}          permanent
    locks/collection                           the process that evicts and collects       lease

A fingerprint identifies a model variant, an owner id a tenant, a volume id a worker's SSD chunk directory, and
`<holder>` the lease of an ingress that runs background responses. "lease" means that the key expires with an etcd
lease. Days are counted from 1970-01-01 UTC. Only a served name and raw bytes can contain "/".

Encodings are deterministic, so values can be compared as bytes. Everything under `cache/` can be deleted together, and
rebuilt from the bucket.
"""

from __future__ import annotations

import json
from dataclasses import dataclass

from google.protobuf.message import Message

MS_PER_HOUR = 3_600_000
MS_PER_DAY = 24 * MS_PER_HOUR


@dataclass(frozen=True, slots=True)
class Keys:
    """Builds etcd keys under `prefix`, which ends in "/". Singular names give a key, and plural names a key prefix."""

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
        return self._join("workers", "cleanup-version")  # Under this prefix, the endpoints' watch sees it too.

    def confirmation(self, worker: str, volume_id: str) -> bytes:
        """Return the key of a purge confirmation. It belongs to the volume if there is one, and else to the worker."""
        if volume_id:
            return self._join("confirmations", "volumes", volume_id)
        return self._join("confirmations", "workers", worker)

    @property
    def confirmations(self) -> bytes:
        return self._join("confirmations", "")

    def response_count(self, owner: str) -> bytes:
        return self._join("response-bytes", owner)

    @property
    def response_counts(self) -> bytes:
        return self._join("response-bytes", "")

    @property
    def image_counts(self) -> bytes:
        return self._join("image-bytes", "")

    def deleted_response(self, owner: str, response_id: str) -> bytes:
        return self._join("deleted-responses", owner, response_id)

    def holder_lease(self, holder: str) -> bytes:
        return self._join("background", "leases", holder)

    @property
    def holder_leases(self) -> bytes:
        return self._join("background", "leases", "")

    def journal(self, holder: str) -> bytes:
        return self._join("background", "journals", holder)

    @property
    def journals(self) -> bytes:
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
