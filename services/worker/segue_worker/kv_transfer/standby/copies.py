"""The standby's end of standby copies: it accepts requests, reads the missing objects, and pins them in RAM.

A copy is accepted or refused as a whole, and displaces only those of finished conversations. When RAM is short, some
conversations therefore keep their copies and the others go without, instead of all taking turns.

Each request starts one pass over the objects that are missing. There are no other retries, so the reads end when their
primary does. An object comes from the primary, or from S3 if the primary has it only on its device. Only one reader
uses S3, so that a store that hangs does not hold up the copies that need none.

Neither end reads or sends a copy's objects while it does so for a restore.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from google.protobuf.message import DecodeError

from segue.continuation.chain import chunk_hashes
from segue.continuation.errors import ObjectError
from segue.continuation.hashing import to_raw
from segue.continuation.layout import Layout
from segue.continuation.object_format import ObjectMetadata
from segue.continuation.tenancy import OWNER_BYTES
from segue.contracts.v1.standby_pb2 import StandbyRequest
from segue.service.logs import RateLimitedLogger, get_logger
from segue.token_ids import TokenIds
from segue_worker.daemon_executor import DaemonExecutor
from segue_worker.kv_transfer.base import CleanupVersion
from segue_worker.kv_transfer.catalog.client import CatalogClient, CatalogError
from segue_worker.kv_transfer.settings import StorageSettings, object_bytes
from segue_worker.kv_transfer.standby.chunks import Chunks
from segue_worker.kv_transfer.threads import lower_priority
from segue_worker.kv_transfer.tiers.base import Transfer
from segue_worker.kv_transfer.tiers.errors import BusyPeerError, MissingObjectError, TierError, TierFullError
from segue_worker.kv_transfer.tiers.local.cache import ObjectId
from segue_worker.kv_transfer.tiers.peer.protocol import BACKGROUND_STREAMS, SILENCE_S
from segue_worker.kv_transfer.tiers.shared_reads import SharedReads, release_abandoned
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest, TierSet
from segue_worker.kv_transfer.tiers.verification import read_into_ram

log = get_logger(__name__)

LEASE_S = 15.0
"""A copy stays pinned for this long after a request. That also lets the streams of a crashed primary arrive."""

_MAX_RAM_SHARE = 0.5
"""The part of the RAM tier that copies may take."""
_MAX_RAM_SHARE_FOR_NEW_COPY = 0.45
"""New copies are accepted only up to this part, which leaves space for the accepted ones to grow."""
_MAX_COPIES = 1_024
_MAX_WINDOW_BOUNDARIES = 2
_MAX_FAILED_READS = 8
"""A pass ends after this many failed reads in a row."""
_LOOKUP_INTERVAL_S = 30.0
_EXPIRY_INTERVAL_S = 1.0
_POLL_S = 0.05


@dataclass(eq=False, slots=True)
class _Copy:
    """One conversation's copy. Times are in seconds on the monotonic clock.

    Attributes:
        request: The primary's latest request.
        tokens: Its token ids.
        chunks: Their chunks.
        objects: The objects that are pinned, or will be when they arrive.
        unread: The rest of the current pass: each missing object with the index of its chunk.
        needs_s3: Whether the primary lacked the last object, so that the next is left to the reader that uses S3.
        failed_reads: The reads that have failed since the last one that succeeded.
        s3_content_ids: The result of the last lookup in the catalog, by chunk hash and layer group.
    """

    request: StandbyRequest
    tokens: TokenIds
    chunks: Chunks
    objects: set[ObjectId] = field(default_factory=set)
    expires_at: float = 0.0
    unread: deque[tuple[ObjectId, int]] = field(default_factory=deque)
    needs_s3: bool = False
    failed_reads: int = 0
    s3_content_ids: Mapping[tuple[str, str], str] = field(default_factory=dict)
    looked_up_at: float = -math.inf


class StandbyCopies:
    """The copies that this worker keeps for others. Use it on the event loop, apart from `handle`.

    Args:
        settings: The size of the RAM tier. If `standby_min_tokens` is 0, all copies are refused.
        layout: The model's layer groups.
        fingerprint: The model variant.
        tiers: RAM, and the sources of the objects.
        restore_reads: The reads that go first.
        catalog: Finds objects in S3.
        cleanup_version: Tells which purges this worker has applied.
    """

    def __init__(
        self,
        settings: StorageSettings,
        layout: Layout,
        fingerprint: str,
        tiers: TierSet,
        restore_reads: SharedReads,
        catalog: CatalogClient,
        cleanup_version: CleanupVersion,
    ) -> None:
        self._layout = layout
        self._chunk_tokens = layout.chunking.chunk_tokens
        self._fingerprint = fingerprint
        self._tiers = tiers
        self._restore_reads = restore_reads
        self._catalog = catalog
        self._cleanup_version = cleanup_version
        self._loop = asyncio.get_running_loop()
        self._ram_bytes = settings.ram_bytes
        self._accepts_copies = settings.standby_min_tokens > 0
        self._object_bytes = {group.name: object_bytes(group, self._chunk_tokens) for group in layout.groups}

        self._copies: dict[str, _Copy] = {}  # By conversation id, in the order in which they take turns to read.
        self._users = Counter[ObjectId]()  # The number of copies that have each object among their `objects`.
        self._used_bytes = 0  # The size of the objects in `_users`.
        self._has_unread = asyncio.Event()
        self._failure_log = RateLimitedLogger(log)
        self._reading: dict[ObjectId, Transfer] = {}
        self._executor = DaemonExecutor(BACKGROUND_STREAMS + 1, "standby-read", initializer=lower_priority)

    # --- Requests ---

    def handle(self, body: bytes) -> int:
        """Accept a serialized `StandbyRequest`, and return the chunks that RAM could restore now. This blocks.

        Raises:
            ValueError: If the request is malformed, or is for another model variant.
            TierFullError: If the copy does not fit, or this worker keeps none.
            BusyPeerError: If the request may succeed later.
        """
        try:
            request = StandbyRequest.FromString(body)
        except DecodeError as error:
            raise ValueError(f"the body is not a StandbyRequest ({error})") from None
        if request.fingerprint != self._fingerprint:
            raise ValueError(
                f"the copy is of variant {request.fingerprint!r}, but this worker runs {self._fingerprint}"
            )
        to_raw(request.owner, "owner", OWNER_BYTES)  # Called only to validate the id.
        tokens = TokenIds.from_bytes(request.tokens)
        request.ClearField("tokens")
        hashes = chunk_hashes(request.root, tokens, self._layout.chunking)
        if len(request.window_boundaries) > _MAX_WINDOW_BOUNDARIES:
            raise ValueError(
                f"{len(request.window_boundaries)} window boundaries are more than {_MAX_WINDOW_BOUNDARIES}"
            )
        last_boundary = max(request.stored_chunks, *request.window_boundaries, 0)
        if last_boundary > len(hashes):
            raise ValueError(f"the request names {last_boundary} chunks, but has the tokens of {len(hashes)}")

        copy = _Copy(request, tokens, Chunks(self._layout, self._fingerprint, request.owner, hashes))
        try:
            return asyncio.run_coroutine_threadsafe(self._accept(copy), self._loop).result(SILENCE_S)
        except TimeoutError:
            raise BusyPeerError("the event loop is busy", remedy="ask again") from None

    async def _accept(self, copy: _Copy) -> int:
        request = copy.request
        if request.cleanup_version != self._cleanup_version(request.owner):
            # A worker that has finished a purge must read nothing from one that has not begun it.
            raise BusyPeerError("the two workers have not applied the same purges", remedy="ask again")

        # The windows that are here already stay too, because those that replace them have yet to arrive.
        restorable_chunks = copy.chunks.restorable(self._tiers.local.in_ram)
        objects = copy.chunks.objects(len(copy.chunks.hashes), [*request.window_boundaries, restorable_chunks])
        earlier = self._copies.get(request.conversation)
        if not self._make_space(objects.keys(), earlier, may_displace=not request.finished):
            if earlier is not None:
                self._drop(earlier)
            raise TierFullError("this worker keeps no further standby copies", remedy="ask another worker")

        if earlier is not None:  # Keep the same object, which running reads refer to.
            earlier.request = request
            earlier.tokens = copy.tokens
            earlier.chunks = copy.chunks
        copy = self._copies.setdefault(request.conversation, copy)
        self._set_objects(copy, set(objects))
        copy.expires_at = time.monotonic() + LEASE_S
        copy.failed_reads = 0
        missing = [
            (object_id, index) for object_id, index in objects.items() if not self._tiers.local.ram.pin(*object_id)
        ]
        copy.unread = deque((object_id, index) for object_id, index in missing if index < request.stored_chunks)
        self._has_unread.set()
        return restorable_chunks

    def _make_space(self, objects: Collection[ObjectId], earlier: _Copy | None, *, may_displace: bool) -> bool:
        """Drop as many finished conversations' copies as these objects need. If all are too few, drop none and fail."""
        if self._has_space(objects, earlier):
            return True
        finished = [copy for copy in self._copies.values() if copy.request.finished and copy is not earlier]
        if not may_displace or not self._has_space(objects, earlier, without=finished):
            return False
        for copy in finished:
            self._drop(copy)
            if self._has_space(objects, earlier):
                break
        return True

    def _has_space(self, objects: Collection[ObjectId], earlier: _Copy | None, without: Collection[_Copy] = ()) -> bool:
        """Return whether a new copy, or one that replaces `earlier`, may have these objects once `without` are gone."""
        if not self._accepts_copies:
            return False
        leaving = without if earlier is None else [earlier, *without]
        leaving_users = Counter(each for copy in leaving for each in copy.objects if each not in objects)
        freed_bytes = self._size(each for each, users in leaving_users.items() if users == self._users[each])
        added_bytes = self._size(each for each in objects if each not in self._users)
        used_bytes = self._used_bytes + added_bytes - freed_bytes
        if earlier is not None:
            return used_bytes <= _MAX_RAM_SHARE * self._ram_bytes
        remaining_copies = len(self._copies) - len(without)
        return remaining_copies < _MAX_COPIES and used_bytes <= _MAX_RAM_SHARE_FOR_NEW_COPY * self._ram_bytes

    def _size(self, objects: Iterable[ObjectId]) -> int:
        return sum(self._object_bytes[group] for _, _, _, group in objects)

    def _set_objects(self, copy: _Copy, objects: set[ObjectId]) -> None:
        """Count a copy's new objects, and unpin those that no copy has any more."""
        added = objects - copy.objects
        removed = copy.objects - objects
        copy.objects = objects
        self._used_bytes += self._size(each for each in added if each not in self._users)
        self._users.update(added)
        self._users.subtract(removed)

        unused = [each for each in removed if not self._users[each]]
        self._used_bytes -= self._size(unused)
        for object_id in unused:
            del self._users[object_id]
            self._tiers.local.ram.unpin(*object_id)

    def _drop(self, copy: _Copy) -> None:
        """Turn a copy's objects into ordinary cached ones."""
        del self._copies[copy.request.conversation]
        self._set_objects(copy, set())

    def begin_drain(self) -> None:
        """Refuse all further requests, so that their primaries find other standbys."""
        self._accepts_copies = False

    async def drop_owner(self, owner: str) -> None:
        """Drop a purged tenant's copies, and wait for their reads. Even a cancelled read can still fill RAM."""
        for copy in [copy for copy in self._copies.values() if copy.request.owner == owner]:
            self._drop(copy)
        reads = {transfer for (_, reading_for, _, _), transfer in self._reading.items() if reading_for == owner}
        for transfer in reads:
            transfer.set()
        while not reads.isdisjoint(self._reading.values()):  # noqa: ASYNC110 - too rare for an event
            await asyncio.sleep(_POLL_S)

    # --- Reads ---

    async def run(self) -> None:
        """Read missing objects, and drop the copies whose leases have expired, until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                for _ in range(BACKGROUND_STREAMS):
                    tasks.create_task(self._read_loop(uses_s3=False), name="standby reads")
                tasks.create_task(self._read_loop(uses_s3=True), name="standby reads from S3")
                while self._accepts_copies or self._copies:
                    await asyncio.sleep(_EXPIRY_INTERVAL_S)
                    self.expire(time.monotonic())
        finally:
            self._executor.shutdown()

    def expire(self, now: float) -> None:
        """Drop the copies whose leases have expired by `now`, in seconds on the monotonic clock."""
        for copy in [copy for copy in self._copies.values() if copy.expires_at <= now]:
            self._drop(copy)

    async def _read_loop(self, *, uses_s3: bool) -> None:
        while True:
            copy = next((copy for copy in self._copies.values() if copy.unread and copy.needs_s3 == uses_s3), None)
            if copy is None:
                self._has_unread.clear()
                await self._has_unread.wait()
            elif self._restore_reads.uses_network:
                await asyncio.sleep(_POLL_S)
            else:
                # The copy goes to the back, so that one new chunk does not wait for another copy's whole prompt.
                self._copies[copy.request.conversation] = self._copies.pop(copy.request.conversation)
                await self._read_next(copy, uses_s3=uses_s3)

    async def _read_next(self, copy: _Copy, *, uses_s3: bool) -> None:
        unread = copy.unread  # A new request replaces it.
        object_id, index = unread.popleft()
        if object_id in self._reading or self._tiers.local.ram.pin(*object_id):  # Another copy may share it.
            return
        request = self._object_request(copy, object_id, index)
        transfer = Transfer(background=True)
        self._reading[object_id] = transfer
        try:
            if await self._read(request, transfer):
                copy.failed_reads = 0
                if uses_s3:
                    copy.needs_s3 = False
            elif uses_s3:
                await self._read_from_s3(copy, request, transfer)
                copy.failed_reads = 0
            else:
                copy.needs_s3 = True
                unread.appendleft((object_id, index))
        except (TierError, ObjectError, CatalogError) as error:
            copy.failed_reads += 1
            if copy.failed_reads >= _MAX_FAILED_READS or isinstance(error, CatalogError):
                copy.unread.clear()
                self._failure_log.warning("cannot read a standby copy", primary=copy.request.primary, error=str(error))
        finally:
            del self._reading[object_id]
            self._has_unread.set()  # The copy may now belong to another reader.

    async def _read_from_s3(self, copy: _Copy, request: ObjectRequest, transfer: Transfer) -> None:
        """Read an object that the primary lacks. One lookup in the catalog covers the whole copy."""
        if time.monotonic() >= copy.looked_up_at + _LOOKUP_INTERVAL_S:
            owner = copy.request.owner
            copy.s3_content_ids = await self._catalog.content_ids(
                self._fingerprint, owner, copy.request.root, copy.tokens
            )
            copy.looked_up_at = time.monotonic()
        content_id = copy.s3_content_ids.get((request.metadata.hash, request.metadata.group), "")
        if not await self._read(replace(request, holders=(), s3_content_id=content_id), transfer):
            raise MissingObjectError("neither the primary's RAM or SSD nor S3 has an object")

    async def _read(self, request: ObjectRequest, transfer: Transfer) -> bool:
        """Read an object and pin it. Return False if no source has it, and raise the error of a source that fails."""
        ram = self._tiers.local.ram
        timeout_s = self._restore_reads.timeout_s(request.size)
        for source, expected in self._tiers.read_candidates(request):
            if transfer.is_set():
                break
            reading = self._executor.submit(
                read_into_ram, source, expected, ram, timeout_s=timeout_s, transfer=transfer
            )
            try:
                cached = await asyncio.wrap_future(reading)
            except MissingObjectError:
                continue
            except asyncio.CancelledError:
                transfer.set()
                reading.add_done_callback(release_abandoned)
                raise
            with cached:
                if request.id in self._users:
                    ram.pin(*request.id)
            return True
        return False

    def _object_request(self, copy: _Copy, object_id: ObjectId, index: int) -> ObjectRequest:
        fingerprint, owner, chunk_hash, group = object_id
        parent = copy.chunks.hashes[index - 1] if index else copy.request.root
        start = index * self._chunk_tokens
        end = start + self._chunk_tokens
        metadata = ObjectMetadata(fingerprint, parent, chunk_hash, owner, group, start, end)
        return ObjectRequest(
            metadata, self._layout.group(group), copy.tokens[start:end], holders=(copy.request.primary,)
        )
