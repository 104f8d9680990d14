"""The peer tier: reads KV cache objects from another worker's RAM or SSD.

`Peer` is the blocking `Source` for one worker. The reading thread itself receives the bytes into the buffer, so nothing
writes there once the read has ended. All peers share one `PeerClient`.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from segue.continuation.errors import IdentityError, ObjectError
from segue.continuation.keys import ObjectKey
from segue.service.auth.tls_files import TlsFiles
from segue_worker.daemon_executor import DaemonExecutor
from segue_worker.kv_transfer.tiers.base import ANY_CONTENT, TierKind, Transfer
from segue_worker.kv_transfer.tiers.errors import (
    AccessRefusedError,
    BusyPeerError,
    MissingObjectError,
    ServerFailedError,
    SizeMismatchError,
    StaleEpochError,
    TierError,
    TierTimeoutError,
    UnreachableError,
)
from segue_worker.kv_transfer.tiers.metrics import TierCounts
from segue_worker.kv_transfer.tiers.peer.connections import Body, PeerConnections, Request
from segue_worker.kv_transfer.tiers.peer.protocol import SILENCE_S
from segue_worker.read_cost import CostMeter, ReadCost

_INITIAL_COST = ReadCost(latency_ms=2.0, bytes_per_ms=3_000_000)  # A link of 25 Gbit/s.
_BACKGROUND_THREADS = 2
_MAX_PENDING_VERIFICATIONS = 1_024
_MAX_DIGITS = 10
_PROBE_KEY = ObjectKey(fingerprint="00" * 32, owner="00" * 16, hash="00" * 32, group="none", content_id="00" * 32)
"""An object that no worker has."""
_COUNTED_ERRORS: dict[type[TierError], str] = {
    MissingObjectError: "missing",
    StaleEpochError: "stale_epoch",
    BusyPeerError: "busy",
    TierTimeoutError: "timeout",
    AccessRefusedError: "failed",
    ServerFailedError: "failed",
    UnreachableError: "failed",
}


class PeerClient:
    """The connections, the cost estimate and the metrics of all peers. It takes the arguments of `PeerConnections`."""

    def __init__(self, tls: TlsFiles | None, silence_s: float = SILENCE_S) -> None:
        self.meter = CostMeter(_INITIAL_COST)
        self.counts = TierCounts()
        self._connections = PeerConnections(tls, silence_s)
        self._background = DaemonExecutor(_BACKGROUND_THREADS, "peer-client")
        self._verification_slots = threading.Semaphore(_MAX_PENDING_VERIFICATIONS)

    def peer(self, address: str, epoch: int) -> Peer:
        """Return a source for the worker process with this epoch, whose `peer_port` is at this HOST:PORT."""
        return Peer(self, address, epoch)

    async def probe(self, peer: Peer, timeout_s: float = 2.0) -> None:
        """Measure the round-trip time by requesting a nonexistent object. May raise `TierError`."""
        request = Request("GET", peer.address, peer.epoch, _PROBE_KEY)

        def measure() -> None:
            self._exchange(request, timeout_s)  # The first request also pays for the handshake.
            started = time.monotonic()
            self._exchange(request, timeout_s)
            # A read of a single byte gives the meter a sample of latency alone.
            self.meter.observe(1, (time.monotonic() - started) * 1e3)

        await asyncio.wrap_future(self._background.submit(measure))

    def read_into(self, request: Request, buffer: memoryview, timeout_s: float, transfer: Transfer) -> ObjectKey:
        """Receive the requested object into a buffer of its size, and return the key of the copy that was sent.

        Raises:
            SizeMismatchError: If the peer's copy has another size.
            TierError: If the request is refused, fails, times out or is cancelled through `transfer`.
        """
        with self._counting_errors(), self._connections.send(request, timeout_s, transfer) as body:
            key = _check_headers(body, request, buffer.nbytes)
            offset = 0
            while offset < buffer.nbytes:
                count = body.read_into(buffer[offset:])
                offset += count
                transfer.advance(count)
        self.counts.record_read(offset)
        return key

    def request_copy(self, peer: Peer, standby_request: bytes, timeout_s: float) -> int:
        """Send a serialized `StandbyRequest`, and return the number of chunks that the peer has. This blocks.

        Raises:
            TierFullError: If the peer refuses the copy.
            TierError: If the request fails in another way.
        """
        request = Request("PUT", peer.address, peer.epoch, body=standby_request)
        reply = bytearray(_MAX_DIGITS)
        length = 0
        with self._connections.send(request, timeout_s, Transfer()) as body:
            while length < min(body.size or 0, _MAX_DIGITS):
                length += body.read_into(memoryview(reply)[length:])
        if not reply[:length].isdigit():
            raise ServerFailedError(f"{request}: the response is not a number", remedy="check the peer's version")
        return int(reply[:length])

    def request_verification(self, peer: Peer, key: ObjectKey) -> None:
        """Ask a peer, in the background, to drop its copy of an object if that is corrupt. Thread-safe.

        A request that fails or finds the queue full is not repeated, because the copy's next reader asks again.
        """
        if self._verification_slots.acquire(blocking=False):
            request = Request("POST", peer.address, peer.epoch, key)
            asking = self._background.submit(self._exchange, request, SILENCE_S)
            asking.add_done_callback(lambda _: self._verification_slots.release())

    def close(self) -> None:
        """Make running and later requests fail. This does not block."""
        self._connections.close()
        self._background.shutdown()

    def _exchange(self, request: Request, timeout_s: float) -> None:
        """Send a request that fetches nothing, and for which a missing object is therefore no error."""
        with (
            self._counting_errors(),
            suppress(MissingObjectError),
            self._connections.send(request, timeout_s, Transfer()),
        ):
            pass

    @contextmanager
    def _counting_errors(self) -> Iterator[None]:
        try:
            yield
        except tuple(_COUNTED_ERRORS) as error:
            self.counts.errors[_COUNTED_ERRORS[type(error)]] += 1
            raise


class Peer:
    """A `Source` for one worker process."""

    kind = TierKind.PEER

    def __init__(self, client: PeerClient, address: str, epoch: int) -> None:
        self._client = client
        self.address = address
        self.epoch = epoch

    @property
    def meter(self) -> CostMeter:
        """The cost estimate shared by all peers. Hedged reads deal with an individual slow peer."""
        return self._client.meter

    def read_into(
        self, key: ObjectKey, buffer: memoryview, *, timeout_s: float, transfer: Transfer | None = None
    ) -> ObjectKey:
        """Download an object into `buffer`, and return its key.

        If `key` has the content id `ANY_CONTENT`, the peer sends whichever copy it has, and the returned key has the
        content id of that copy.
        """
        request = Request("GET", self.address, self.epoch, key)
        return self._client.read_into(request, buffer, timeout_s, transfer or Transfer())

    def reject(self, key: ObjectKey, error: ObjectError | SizeMismatchError) -> None:
        """Count a corrupt object, and tell the peer, which does not verify what it sends."""
        self._client.counts.errors["corrupt"] += 1
        self._client.request_verification(self, key)


def _check_headers(body: Body, request: Request, size: int) -> ObjectKey:
    """Return the key of the copy that a peer is sending, if that is a requested one and has `size` bytes."""
    assert request.key is not None
    key = None
    with suppress(IdentityError):
        key = replace(request.key, content_id=body.content_id)
    if key is None or request.key.content_id not in (ANY_CONTENT, key.content_id) or body.size is None:
        raise ServerFailedError(
            f"{request}: the response has content id {body.content_id!r} and length {body.size}",
            remedy="check the peer's version",
        )
    if body.size != size:
        raise SizeMismatchError(f"{request} has {body.size} bytes, expected {size}", remedy="try another tier")
    return key
