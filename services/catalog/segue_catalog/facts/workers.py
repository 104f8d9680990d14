"""Register workers and keep their endpoints alive under etcd leases.

A worker has two leases, which each KeepAlive renews. One holds its endpoint. The other holds its serving key, and is
`MAX_UNLISTED_S` longer. Routers go on using a worker for that long after its endpoint has expired, so a purge must wait
as long for the worker's confirmation. `schema.py` lists the keys.

A new process gets the epoch `max(stored epoch + 1, Unix time in ms)`. The stored epoch keeps epochs increasing if the
clock goes back. The time does so if etcd is restored from a backup, or garbage collection has deleted the epoch. A
process whose lease has expired can register again under its epoch, unless a newer one exists.

Registration also records the worker's variants, served names and fallback bundles (`models.py`).
"""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from segue.contracts.v1 import registration_pb2
from segue.leases import MAX_UNLISTED_S
from segue.models.bundle import MAX_ALIASES
from segue.protocol.catalog_facts import MAX_MODELS_PER_WORKER
from segue.service.errors import ServiceError
from segue_catalog.errors import DuplicateWorkerError, InvalidRequestError, NotRegisteredError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.errors import EtcdError
from segue_catalog.etcd.transaction import Delete, Get, KeyValue, Put, Unchanged
from segue_catalog.facts.models import (
    MAX_MODELS_PER_NAME,
    check_model,
    encode_extended_name,
    encode_fallback_bundle,
    encode_model,
)
from segue_catalog.facts.retention import cleanup_version
from segue_catalog.facts.retry import retry_on_conflict
from segue_catalog.facts.schema import Keys, encode_json, encode_proto, last_part
from segue_catalog.facts.validation import check_at_most, check_hex, check_served_name, check_volume_id, check_worker_id

_ADDRESS_FAMILIES = ("", "ipv4", "ipv6")


class WorkerRegistrar:
    """Implements Register, KeepAlive and Deregister. `now_ms` returns the Unix time in milliseconds."""

    def __init__(self, etcd: EtcdClient, keys: Keys, *, lease_ttl_s: int, now_ms: Callable[[], int]) -> None:
        self._etcd = etcd
        self._keys = keys
        self._lease_ttl_s = lease_ttl_s
        self._now_ms = now_ms

    async def register(self, request: registration_pb2.RegisterRequest) -> registration_pb2.RegisterResponse:
        """Write a worker's epoch, endpoint, models and served names in one transaction.

        Raises:
            DuplicateWorkerError: If the request carries an epoch and a newer process has registered since.
            ModelMismatchError: If a fingerprint is already registered for a different model.
        """
        _check_registration(request)
        lease, ttl_s = await self._etcd.grant_lease(self._lease_ttl_s)
        serving_lease, _ = await self._etcd.grant_lease(ttl_s + MAX_UNLISTED_S)
        try:
            attempt = partial(self._try_register, request, lease, serving_lease, ttl_s)
            return await retry_on_conflict(f"registration of {request.endpoint.worker}", attempt)
        except ServiceError:
            with suppress(EtcdError):  # The unused leases would also expire on their own.
                await self._etcd.revoke_lease(lease)
                await self._etcd.revoke_lease(serving_lease)
            raise

    async def _try_register(
        self, request: registration_pb2.RegisterRequest, lease: int, serving_lease: int, ttl_s: int
    ) -> registration_pb2.RegisterResponse | None:
        """Make one attempt at the registration. Return None if it has conflicted with another write."""
        keys = self._keys
        worker = request.endpoint.worker
        fingerprints = [model.fingerprint for model in request.models]
        fingerprints_by_name: dict[str, list[str]] = {}
        # The request has one name for each model, and several models can have the same name.
        for name, fingerprint in zip(request.names, fingerprints, strict=True):
            fingerprints_by_name.setdefault(name, []).append(fingerprint)
        epoch_key = keys.epoch(worker)
        compared_keys = [epoch_key, *map(keys.model, fingerprints), *map(keys.name, fingerprints_by_name)]
        # Every registration rewrites these keys, so comparing them would make the workers of a name conflict.
        fallback_keys = [keys.bundle(name) for name in fingerprints_by_name]
        stored = (await self._etcd.read([Get(key) for key in compared_keys + fallback_keys])).by_key()

        stored_epoch = int(stored[epoch_key].value) if epoch_key in stored else 0
        epoch = self._choose_epoch(request, stored_epoch)

        values = {epoch_key: encode_json(epoch)}
        for model in request.models:
            key = keys.model(model.fingerprint)
            values[key] = encode_model(model, stored.get(key))
        for name, added in fingerprints_by_name.items():
            key = keys.name(name)
            values[key] = await self._extended_name(name, added, stored.get(key))

        # Rewriting unchanged values would make workers of the same model conflict with each other.
        writes = [Put(key, value) for key, value in values.items() if key not in stored or stored[key].value != value]
        if any(write.key.startswith(keys.names) for write in writes):
            # Rewriting this key stops a running garbage collection from deleting a model that a name has just gained.
            writes.append(Put(keys.names_version, b""))

        endpoint = registration_pb2.Endpoint()
        endpoint.CopyFrom(request.endpoint)
        endpoint.epoch = epoch
        endpoint.models[:] = fingerprints
        endpoint.names[:] = list(fingerprints_by_name)
        endpoint.max_context = max((model.max_context for model in request.models), default=0)
        writes.append(Put(keys.endpoint(worker), encode_proto(endpoint), lease))
        serving = registration_pb2.Endpoint(worker=worker, epoch=epoch, volume_id=endpoint.volume_id)
        writes.append(Put(keys.serving_worker(worker), encode_proto(serving), serving_lease))
        writes += await self._fallbacks_on_joining(endpoint, [stored[key] for key in fallback_keys if key in stored])

        compare = [Unchanged.since_read(key, stored.get(key)) for key in compared_keys]
        result = await self._etcd.transact(compare=compare, success=writes)
        if not result.succeeded:
            return None
        return registration_pb2.RegisterResponse(epoch=epoch, lease_id=lease, ttl_ms=ttl_s * 1_000)

    def _choose_epoch(self, request: registration_pb2.RegisterRequest, stored_epoch: int) -> int:
        """Return the epoch under which the caller registers, or raise `DuplicateWorkerError`."""
        is_new_process = request.epoch == 0
        if is_new_process:
            return max(stored_epoch + 1, self._now_ms())
        # The process has lost its lease and registers again. A stored epoch below its own is accepted, because it means
        # that etcd was restored from a backup.
        if stored_epoch > request.epoch:
            raise DuplicateWorkerError(request.endpoint.worker, request.epoch, stored_epoch)
        return request.epoch

    async def _extended_name(self, name: str, added: Sequence[str], stored: KeyValue | None) -> bytes:
        """Return the etcd value of a served name with the `added` fingerprints."""
        in_use: set[str] = set()
        # Only a full list must drop unused fingerprints, so the other workers are rarely read.
        if stored is not None and len({*json.loads(stored.value), *added}) > MAX_MODELS_PER_NAME:
            for endpoint in await read_endpoints(self._etcd, self._keys):
                in_use.update(endpoint.models)
        return encode_extended_name(name, added, stored, in_use)

    async def keep_alive(self, request: registration_pb2.KeepAliveRequest) -> registration_pb2.KeepAliveResponse:
        """Extend both leases of a worker. The reply's `cleanup_version` tells it whether there are new purges to fetch.

        A process that has been replaced gets a normal response, whose larger `latest_epoch` tells it to exit.

        Raises:
            NotRegisteredError: If either lease has expired, or the endpoint is gone or belongs to another lease.
        """
        worker = request.worker
        epoch = request.epoch
        lease = request.lease_id
        _check_process(worker, epoch)
        ttl_s = await self._etcd.extend_lease(lease)
        keys = self._keys
        read_keys = (keys.epoch(worker), keys.endpoint(worker), keys.serving_worker(worker), keys.cleanup_version)
        stored = (await self._etcd.read([Get(key) for key in read_keys])).by_key()
        stored_epoch, stored_endpoint, stored_serving, stored_version = (stored.get(key) for key in read_keys)

        latest_epoch = 0 if stored_epoch is None else int(stored_epoch.value)
        is_replaced = latest_epoch > epoch
        if not is_replaced:
            if not ttl_s:
                raise NotRegisteredError(worker, epoch, f"lease {lease} has expired")
            if stored_endpoint is None or stored_endpoint.lease != lease:
                raise NotRegisteredError(worker, epoch, f"lease {lease} holds no endpoint")
            serving_ttl_s = 0 if stored_serving is None else await self._etcd.extend_lease(stored_serving.lease)
            if not serving_ttl_s:
                raise NotRegisteredError(worker, epoch, "the lease that makes purges wait for it has expired")
        version = cleanup_version(stored_version)
        return registration_pb2.KeepAliveResponse(
            ttl_ms=ttl_s * 1_000, latest_epoch=latest_epoch, cleanup_version=version
        )

    async def deregister(self, request: registration_pb2.DeregisterRequest) -> registration_pb2.DeregisterResponse:
        """Remove the worker's endpoint if it belongs to the caller's epoch."""
        _check_process(request.worker, request.epoch)
        key = self._keys.endpoint(request.worker)
        serving_key = self._keys.serving_worker(request.worker)

        async def try_deregister() -> registration_pb2.DeregisterResponse | None:
            stored = await self._etcd.get(key)
            endpoint = None if stored is None else registration_pb2.Endpoint.FromString(stored.value)
            if endpoint is None or endpoint.epoch != request.epoch:
                await self._delete_serving_key(request.worker, request.epoch)
                return registration_pb2.DeregisterResponse()

            bundle_writes = await self._fallbacks_on_leaving(endpoint)
            writes: list[Put | Delete] = [Delete(key), Delete(serving_key), *bundle_writes]
            result = await self._etcd.transact(compare=[Unchanged.since_read(key, stored)], success=writes)
            return registration_pb2.DeregisterResponse() if result.succeeded else None

        return await retry_on_conflict(f"deregistration of {request.worker}", try_deregister)

    async def _delete_serving_key(self, worker: str, epoch: int) -> None:
        """Stop purges from waiting for the process with this epoch, which deregisters after losing its endpoint."""
        key = self._keys.serving_worker(worker)
        stored = await self._etcd.get(key)
        if stored is not None and registration_pb2.Endpoint.FromString(stored.value).epoch == epoch:
            await self._etcd.transact(compare=[Unchanged.since_read(key, stored)], success=[Delete(key)])

    async def _fallbacks_on_joining(self, endpoint: registration_pb2.Endpoint, stored: Sequence[KeyValue]) -> list[Put]:
        """Return the writes that replace the `stored` fallback bundles of a registering worker's names.

        Each name gets this worker's bundle, and the longest context among its workers.
        """
        if not endpoint.bundle:
            return []
        workers = [endpoint]
        # A worker with a longer context would have stored it, so the other workers are rarely read.
        if any(registration_pb2.Endpoint.FromString(kv.value).max_context > endpoint.max_context for kv in stored):
            workers += await self._other_workers(endpoint.worker)

        writes = []
        for name in endpoint.names:
            max_context = max(worker.max_context for worker in workers if name in worker.names)
            writes.append(Put(self._keys.bundle(name), encode_fallback_bundle(endpoint, max_context)))
        return writes

    async def _fallbacks_on_leaving(self, endpoint: registration_pb2.Endpoint) -> list[Put]:
        """Return the writes that replace the fallback bundles of a deregistering worker's names.

        Each name gets the newest bundle and the longest context among the workers that stay, if any do. After a
        rollout, the fallback would otherwise describe the last old worker to leave.
        """
        staying = await self._other_workers(endpoint.worker)
        writes = []
        for name in endpoint.names:
            workers = [other for other in staying if other.bundle and name in other.names] or [endpoint]
            newest = max(workers, key=lambda worker: worker.epoch)
            max_context = max(worker.max_context for worker in workers)
            if newest.bundle:
                writes.append(Put(self._keys.bundle(name), encode_fallback_bundle(newest, max_context)))
        return writes

    async def _other_workers(self, worker: str) -> list[registration_pb2.Endpoint]:
        return [other for other in await read_endpoints(self._etcd, self._keys) if other.worker != worker]


async def read_endpoints(etcd: EtcdClient, keys: Keys) -> list[registration_pb2.Endpoint]:
    """Return the endpoints of all registered workers."""
    stored = [kv async for page in etcd.scan(keys.workers) for kv in page if last_part(kv.key) == "endpoint"]
    return [registration_pb2.Endpoint.FromString(kv.value) for kv in stored]


async def read_serving_workers(etcd: EtcdClient, keys: Keys) -> list[registration_pb2.Endpoint]:
    """Return the id, epoch and volume of each worker that routers may use, even if its lease has expired recently."""
    stored = [kv async for page in etcd.scan(keys.serving_workers) for kv in page]
    return [registration_pb2.Endpoint.FromString(kv.value) for kv in stored]


def _check_process(worker: str, epoch: int) -> None:
    check_worker_id(worker)
    if epoch == 0:
        raise InvalidRequestError("epoch", epoch, "expected the epoch that Register returned")


def _check_registration(request: registration_pb2.RegisterRequest) -> None:
    endpoint = request.endpoint
    models = request.models
    names = request.names
    check_worker_id(endpoint.worker)
    if not _is_address(endpoint.address):
        raise InvalidRequestError("address", endpoint.address, "expected host:port or [v6]:port")
    if endpoint.family not in _ADDRESS_FAMILIES:
        raise InvalidRequestError("family", endpoint.family, "expected ipv4, ipv6 or an empty string")
    if endpoint.volume_id:
        check_volume_id(endpoint.volume_id)
    if endpoint.bundle or endpoint.tokenizer:
        check_hex("bundle", endpoint.bundle)
        check_hex("tokenizer", endpoint.tokenizer)
    check_at_most("aliases", len(endpoint.aliases), MAX_ALIASES)
    for alias in endpoint.aliases:
        check_served_name(alias)
    check_at_most("models", len(models), MAX_MODELS_PER_WORKER)
    if len(names) != len(models):
        raise InvalidRequestError("names", list(names), f"expected one name for each of the {len(models)} models")
    for model, name in zip(models, names, strict=True):
        check_model(model)
        check_served_name(name)
    fingerprints = [model.fingerprint for model in models]
    if len(set(fingerprints)) != len(fingerprints):
        raise InvalidRequestError("models", fingerprints, "expected distinct fingerprints")
    if endpoint.models and set(endpoint.models) != set(fingerprints):
        raise InvalidRequestError(
            "endpoint.models", list(endpoint.models), "expected the fingerprints of `models`, or an empty list"
        )


def _is_address(address: str) -> bool:
    host, _, port = address.rpartition(":")
    try:
        if host.startswith("[") and host.endswith("]"):
            ipaddress.IPv6Address(host[1:-1])
        elif not host or ":" in host:
            return False
        return port.isdigit() and 0 < int(port) < 65_536
    except ValueError:
        return False
