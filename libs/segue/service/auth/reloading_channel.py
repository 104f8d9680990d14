"""A client channel that follows certificate renewals.

gRPC's Python API fixes a channel's credentials when the channel is created. A long-lived channel would therefore fail
at its first reconnect after the certificate has expired, which may be weeks after the renewal.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partialmethod
from typing import Any, Self

import grpc

from segue.service.auth.tls_files import Pems, TlsFiles
from segue.supervision import spawn


@dataclass(eq=False)
class _Connection:
    pems: Pems
    channel: grpc.aio.Channel
    active_calls: int = 0


class ReloadingChannel:
    """Stands in for a `grpc.aio.Channel`, and opens a new one for new calls whenever the TLS files have changed.

    Running calls stay on their channel, which is closed after the last of them ends.
    """

    def __init__(self, files: TlsFiles, connect: Callable[[grpc.ChannelCredentials], grpc.aio.Channel]) -> None:
        self._files = files
        self._connect = connect
        self._current = self._open(files.current())
        self._retired: set[_Connection] = set()
        self._closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self, grace: float | None = None) -> None:
        self._closed = True
        retired, self._retired = self._retired, set()
        for connection in (self._current, *retired):
            await connection.channel.close(grace)

    def __getattr__(self, name: str) -> Any:
        """Answer `get_state` and the other connectivity methods from the current channel."""
        return getattr(self._refresh().channel, name)

    def _method(self, kind: str, *method_args: Any, **method_options: Any) -> Callable[..., Any]:
        """Return the callable that a stub keeps for one RPC. It chooses the channel anew for each call."""

        def start_call(*args: Any, **options: Any) -> Any:
            connection = self._refresh()
            call = getattr(connection.channel, kind)(*method_args, **method_options)(*args, **options)
            connection.active_calls += 1
            call.add_done_callback(lambda _call: self._end_call(connection))
            return call

        return start_call

    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_unary = partialmethod(_method, "stream_unary")
    stream_stream = partialmethod(_method, "stream_stream")

    def _open(self, pems: Pems) -> _Connection:
        return _Connection(pems, self._connect(grpc.ssl_channel_credentials(pems.ca, pems.key, pems.chain)))

    def _refresh(self) -> _Connection:
        pems = self._files.current()
        if pems is not self._current.pems and not self._closed:
            previous, self._current = self._current, self._open(pems)
            self._retired.add(previous)
            self._close_if_unused(previous)
        return self._current

    def _end_call(self, connection: _Connection) -> None:
        connection.active_calls -= 1
        self._close_if_unused(connection)

    def _close_if_unused(self, connection: _Connection) -> None:
        if connection in self._retired and not connection.active_calls:
            self._retired.remove(connection)
            spawn(connection.channel.close(None), name="close a channel with outdated credentials")
