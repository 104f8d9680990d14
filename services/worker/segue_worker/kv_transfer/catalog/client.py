"""The catalog RPCs that KV cache transfer uses, with deadlines and with errors classified for retrying."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TypeVar, cast

import grpc

from segue.contracts.v1 import catalog_pb2_grpc, chunks_pb2, cleanup_pb2, registration_pb2
from segue.protocol.catalog_facts import Chunk
from segue.protocol.wire.convert import to_proto
from segue.service.errors import read_error
from segue.service.logs import get_logger
from segue.service.watch import watch_forever
from segue.token_ids import TokenIds
from segue_worker.engines.base import CheckpointRange
from segue_worker.kv_transfer.retry import BACKOFF

log = get_logger(__name__)

T = TypeVar("T")

_PERMANENT_CODES = frozenset(
    {
        grpc.StatusCode.FAILED_PRECONDITION,
        grpc.StatusCode.ALREADY_EXISTS,
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.UNAUTHENTICATED,
        grpc.StatusCode.UNIMPLEMENTED,
    }
)


class CatalogError(Exception):
    """A catalog call failed. `reason` is the catalog's error code, such as MISSING_PARENT."""

    def __init__(self, message: str, retry_after_s: float | None = None, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason
        self.retry_after_s = retry_after_s


class CatalogUnavailableError(CatalogError):
    """The call may succeed later. `retry_after_s` is the delay that the catalog suggested, if any."""


class CatalogRefusedError(CatalogError):
    """Repeating the call would fail again."""


class CatalogClient:
    """Calls the catalog over a channel that the caller owns. All but `watch_endpoints` may raise `CatalogError`."""

    def __init__(self, channel: grpc.aio.Channel, timeout_s: float) -> None:
        self._stub = catalog_pb2_grpc.CatalogStub(channel)  # type: ignore[no-untyped-call, unused-ignore]
        self._timeout_s = timeout_s

    async def stored_groups(self, chain: Sequence[CheckpointRange]) -> dict[str, frozenset[str]] | None:
        """Look up consecutive chunks of one prefix.

        Returns:
            The names of the layer groups that are in S3, by chunk hash. A chunk that the catalog does not know is
            left out, so the dict may be empty. None means that even the first chunk's parent is unknown, so that none
            of these chunks can be published yet.
        """
        first = chain[0]
        # The catalog hashes the tokens to find the chunks. From the start of a prompt, that would need the tenant's
        # salt, which checkpoints do not carry. Continuing `after` the parent's hash does not.
        request = chunks_pb2.LookupRequest(
            fingerprint=first.fingerprint, owner=first.owner, after=first.parent, start=first.start, verify_objects=True
        )
        for token_range in chain:
            request.tokens.extend(token_range.tokens)

        reply: chunks_pb2.LookupResponse = await self._call(self._stub.Lookup, request)
        if reply.parent_missing:
            return None
        # A chunk's record has one receipt for each of its objects in S3.
        entries = [*reply.entries, reply.tail] if reply.HasField("tail") else reply.entries
        return {entry.chunk.hash: frozenset(receipt.group for receipt in entry.chunk.receipts) for entry in entries}

    async def content_ids(
        self, fingerprint: str, owner: str, root: str, tokens: TokenIds
    ) -> dict[tuple[str, str], str]:
        """Return the content id of each object that S3 has of a sequence, by chunk hash and layer group."""
        request = chunks_pb2.LookupRequest(fingerprint=fingerprint, owner=owner, after=root, tokens=tokens.tolist())
        reply: chunks_pb2.LookupResponse = await self._call(self._stub.Lookup, request)
        chunks = [entry.chunk for entry in reply.entries]
        return {(chunk.hash, receipt.group): receipt.content_id for chunk in chunks for receipt in chunk.receipts}

    async def publish(self, fingerprint: str, chunks: Sequence[Chunk]) -> None:
        """Record a model variant's uploaded chunks, parents first, so that routers find them in S3."""
        messages = [cast(chunks_pb2.Chunk, to_proto(chunk)) for chunk in chunks]
        await self._call(self._stub.Publish, chunks_pb2.PublishRequest(fingerprint=fingerprint, chunks=messages))

    async def abandon(self, fingerprint: str, keys: Sequence[str]) -> None:
        """Have uploaded objects deleted, unless a chunk refers to them."""
        await self._call(self._stub.Publish, chunks_pb2.PublishRequest(fingerprint=fingerprint, abandoned_keys=keys))

    async def record_use(self, uses: Sequence[chunks_pb2.Use]) -> None:
        """Mark the stored prefixes of prompts as recently used, which protects them from eviction and expiry."""
        await self._call(self._stub.RecordUse, chunks_pb2.RecordUseRequest(uses=uses))

    async def cleanup_rules(self, known_version: str) -> cleanup_pb2.CleanupRules:
        """Return the purges and retention limits, or only their version if it is `known_version`."""
        request = cleanup_pb2.GetCleanupRulesRequest(known_version=known_version)
        rules: cleanup_pb2.CleanupRules = await self._call(self._stub.GetCleanupRules, request)
        return rules

    async def confirm_purges(self, progress: cleanup_pb2.ConfirmPurgesRequest) -> None:
        """Report which purges this worker has finished."""
        await self._call(self._stub.ConfirmPurges, progress)

    async def watch_endpoints(self, on_map: Callable[[registration_pb2.EndpointMap], None]) -> None:
        """Deliver the list of registered workers whenever it changes, until cancelled."""
        open_stream = partial(self._stub.WatchEndpoints, registration_pb2.WatchEndpointsRequest())
        await watch_forever(open_stream, on_map, on_disconnect=partial(_log_disconnect, "endpoints"), backoff=BACKOFF)

    async def _call(self, method: Callable[..., Awaitable[T]], request: object) -> T:
        with _classified_errors():
            return await method(request, timeout=self._timeout_s)


@contextmanager
def _classified_errors() -> Iterator[None]:
    try:
        yield
    except grpc.aio.AioRpcError as error:
        details = read_error(error)
        # UNKNOWN_MODEL is temporary: the model becomes known as soon as this worker's registration succeeds.
        if details.code in _PERMANENT_CODES and details.reason != "UNKNOWN_MODEL":
            raise CatalogRefusedError(details.message, reason=details.reason) from error
        raise CatalogUnavailableError(details.message, details.retry_after_s, details.reason) from error


def _log_disconnect(watch: str, reason: str) -> None:
    log.debug("catalog watch disconnected; reconnecting", watch=watch, reason=reason)
