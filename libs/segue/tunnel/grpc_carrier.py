"""Run tunnels over gRPC's bidirectional Attach streams, as client (`dial`) or server (`with_attach`).

The streams carry raw bytes and bypass gRPC's serializers, so that a malformed frame closes the tunnel with a specific
reason instead of failing inside gRPC. The wire format is the same as that of the generated stubs.

Code that uses a carrier must allow for three properties of grpc.aio:

- Cancelling a pending read cancels the whole call.
- A server sees a broken connection as a normal end of stream, so `ServerCarrier.read` returns None for both.
- A client that writes after the server's handler has returned loses the messages that it has not read yet.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import grpc
import grpc.aio

from .carrier import Carrier
from .eager_coroutine import EagerCoroutine
from .errors import CarrierLostError, CloseReason
from .tunnel import Tunnel

# gRPC's type stubs do not cover the calls and contexts of raw methods.
Call = Any
Context = Any

_EOF: Any = grpc.aio.EOF  # type: ignore[attr-defined]

# The signature of a generated `add_<Name>Servicer_to_server(servicer, server)`.
Register = Callable[[Any, Any], None]
# Serves one Attach call.
Attach = Callable[[Carrier, Context], Awaitable[None]]
# Checks the server of a call, for example its version, given the call and the address. It refuses by raising.
CheckServer = Callable[[Call, str], Awaitable[None]]

# The status with which a server ends the call, if it has closed the tunnel for this reason.
_ABORT_CODES = {
    CloseReason.CORRUPT: grpc.StatusCode.DATA_LOSS,
    CloseReason.PROTOCOL: grpc.StatusCode.INVALID_ARGUMENT,
}


class ClientCarrier:
    """The client end of an Attach stream. Cancelling resets the stream, so the server may lose unread data."""

    def __init__(self, call: Call, peer: str, check_server: CheckServer | None = None) -> None:
        self._open_call = call  # None after `cancel`.
        self._check_server = check_server
        self._peer = peer
        self._next_read: EagerCoroutine[Any] | None = None  # Started by the previous `read`, for the next one.

    @property
    def peer(self) -> str:
        """The dialed address."""
        return self._peer

    @property
    def _call(self) -> Call:
        """The gRPC call. Raises `CarrierLostError` after `cancel`."""
        if self._open_call is None:
            raise CarrierLostError("the call was cancelled")
        return self._open_call

    async def read(self) -> bytes | None:
        """Return the next message, or None at the end of the stream."""
        pending = self._next_read
        self._next_read = None
        try:
            data = await (pending.result() if pending is not None else self._read_first())
            if data is not _EOF:
                # Read ahead, so that gRPC fetches the next message while this one is processed.
                self._next_read = EagerCoroutine(self._call.read())
        except grpc.aio.AioRpcError as error:
            raise CarrierLostError(_describe(error)) from None
        except (grpc.aio.BaseError, asyncio.InvalidStateError) as error:
            raise CarrierLostError(str(error)) from None
        return None if data is _EOF else bytes(data)

    async def _read_first(self) -> Any:
        """Read the first message, and run `check_server` on the server that has sent it.

        A server of another protocol version refuses the call as UNIMPLEMENTED. The check runs then too, so that it
        can report the mismatch.
        """
        try:
            data = await self._call.read()
        except grpc.aio.AioRpcError as error:
            if self._check_server is not None and error.code() is grpc.StatusCode.UNIMPLEMENTED:
                await self._check_server(self._call, self._peer)
            raise
        if self._check_server is not None and data is not _EOF:
            await self._check_server(self._call, self._peer)
        return data

    async def write(self, data: bytes) -> None:
        """Send one message."""
        try:
            await self._call.write(data)
        except grpc.aio.AioRpcError as error:
            raise CarrierLostError(_describe(error)) from None
        except (grpc.aio.BaseError, asyncio.InvalidStateError) as error:
            raise CarrierLostError(str(error)) from None

    async def finish(self) -> None:
        """Half-close the stream."""
        try:
            await self._call.done_writing()
        except grpc.aio.AioRpcError as error:
            raise CarrierLostError(_describe(error)) from None
        except (grpc.aio.BaseError, asyncio.InvalidStateError) as error:
            raise CarrierLostError(str(error)) from None

    def cancel(self) -> None:
        """Cancel the call and any pending read."""
        # Drop the reference to the call. gRPC keeps a connection open, even on a closed channel, while any of its call
        # objects exists. This carrier may exist for hours after its tunnel has ended, because a tunnel is in reference
        # cycles, which only the garbage collector frees.
        call = self._open_call
        if call is not None:
            self._open_call = None
            call.cancel()
        if self._next_read is not None:
            self._next_read.drop()
            self._next_read = None


class ServerCarrier:
    """The server end of an Attach stream. gRPC flushes and closes it when the handler returns."""

    def __init__(self, context: Context) -> None:
        self._context = context

    @property
    def peer(self) -> str:
        """The client's address in gRPC's notation."""
        return str(self._context.peer())

    async def read(self) -> bytes | None:
        """Return the next message, or None at the end of the stream."""
        try:
            data = await self._context.read()
        except grpc.aio.BaseError as error:
            raise CarrierLostError(str(error)) from None
        return None if data is _EOF else bytes(data)

    async def write(self, data: bytes) -> None:
        """Send one message."""
        try:
            await self._context.write(data)
        except grpc.aio.BaseError as error:
            raise CarrierLostError(str(error)) from None

    async def finish(self) -> None:
        """Do nothing, because a server cannot half-close."""

    def cancel(self) -> None:
        """Do nothing, because the stream ends when the handler returns."""


def dial(
    channel: grpc.aio.Channel,
    target: str,
    service: str,
    *,
    method: str = "Attach",
    metadata: Sequence[tuple[str, str]] = (),
    check_server: CheckServer | None = None,
) -> ClientCarrier:
    """Start an Attach call on `service`, a full name such as "segue.v1.Worker".

    Connection errors are raised by the carrier's first read. `target` is only used as `Carrier.peer`. The caller
    remains responsible for closing the channel. `check_server` receives the call and `target` before the first message
    is returned, and refuses the server by raising `AioRpcError`.
    """
    start_call: Any = channel.stream_stream(f"/{service}/{method}", request_serializer=None, response_deserializer=None)
    return ClientCarrier(start_call(metadata=tuple(metadata) or None), target, check_server)


def with_attach(register: Register, service: str, attach: Attach, *, method: str = "Attach") -> Register:
    """Wrap a generated servicer registration so that `attach` serves the Attach method on raw bytes.

    `attach` should create a tunnel on the carrier and await `serve_tunnel`. `service` is the service's full name.
    """

    async def handle_call(_requests: object, context: Context) -> None:
        await attach(ServerCarrier(context), context)

    def register_both(servicer: Any, server: Any) -> None:
        register(servicer, server)
        # The later registration of a method overrides the generated one.
        handler = grpc.stream_stream_rpc_method_handler(
            handle_call, request_deserializer=None, response_serializer=None
        )
        server.add_registered_method_handlers(service, {method: handler})

    return register_both


async def serve_tunnel(tunnel: Tunnel, context: Context) -> None:
    """Run an accepted tunnel until it ends. If the peer sent invalid frames, abort the call with an error status."""
    closed = await tunnel.run()
    code = _ABORT_CODES.get(closed.reason)
    if code is not None and not closed.by_peer:
        await context.abort(code, closed.detail)


def _describe(error: grpc.aio.AioRpcError) -> str:
    return f"{error.code().name}: {error.details()}"
