"""A client channel whose connection can be replaced while stubs hold on to it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial, partialmethod
from typing import Any, Self

import grpc

from segue.supervision import spawn


@dataclass(eq=False)
class Connection:
    """A channel, and the number of calls that are running on it."""

    channel: grpc.aio.Channel
    active_calls: int = 0


class SwitchingChannel:
    """Stands in for a `grpc.aio.Channel`, and sends each new call to the channel that a subclass has last chosen.

    Running calls stay on their channel, which is closed after the last of them ends. gRPC keeps the connection open for
    as long as anything refers to one of its calls, so a failed call must not be left in a reference cycle.
    """

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._current = Connection(channel)
        self._retired: set[Connection] = set()  # Replaced channels that still have running calls.
        self._closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self, grace: float | None = None) -> None:
        self._closed = True
        connections = (self._current, *self._retired)
        self._retired.clear()
        for connection in connections:
            await connection.channel.close(grace)

    def __getattr__(self, name: str) -> Any:
        """Answer `get_state` and the other connectivity methods from the current channel."""
        return getattr(self._current.channel, name)

    def _method(self, kind: str, method: str, *method_args: Any, **method_options: Any) -> Callable[..., Any]:
        """Return the callable that a stub keeps for one RPC. It chooses the channel anew for each call."""

        def bind(channel: grpc.aio.Channel) -> Any:
            return getattr(channel, kind)(method, *method_args, **method_options)

        return partial(self._start_call, method, bind)

    # A generated stub calls one of these four for each of its RPCs, when the stub is created.
    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_unary = partialmethod(_method, "stream_unary")
    stream_stream = partialmethod(_method, "stream_stream")

    def _start_call(self, method: str, bind: Callable[[grpc.aio.Channel], Any], *args: Any, **options: Any) -> Any:
        """Start a call of `method`, such as /segue.v1.Catalog/Lookup. `bind` returns its callable on a channel."""
        connection = self._current
        call = bind(connection.channel)(*args, **options)
        connection.active_calls += 1
        call.add_done_callback(lambda _call: self._end_call(connection))
        return call

    def _switch_to(self, channel: grpc.aio.Channel) -> None:
        previous = self._current
        self._current = Connection(channel)
        self._retired.add(previous)
        self._close_if_unused(previous)

    def _end_call(self, connection: Connection) -> None:
        connection.active_calls -= 1
        self._close_if_unused(connection)

    def _close_if_unused(self, connection: Connection) -> None:
        if connection in self._retired and not connection.active_calls:
            self._retired.remove(connection)
            spawn(connection.channel.close(None), name="close a replaced channel")
