"""A client channel that repeats a call on another server if its own server stops or is lost.

Every RPC of the service must be safe to repeat, because the first try may have taken effect.

- If a try ends without the server's answer, the channel checks its server at once, and moves if the server does not
  work. It then repeats the call.
- A try that stays unanswered for a second starts the same check, because a vanished node closes no connection. If the
  channel has moved, it cancels the try and repeats the call.
- A `ServiceError` is an answer, even with the code UNAVAILABLE. It reports an outage of etcd or the bucket, for
  example, which another server would report too.
- If no server works, the call fails with the error of its try. Further calls fail at once, until a server works again.

All tries share the call's timeout. A download (a server stream named `Get*`) continues where it broke off. The stream
of a maintenance job is repeated only before its first message, because a new job would report other things. Watches and
client streams are left to their callers, which open them again.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Generator
from functools import partial
from typing import Any

import grpc

from segue.service.errors import read_error
from segue.service.failover import FailoverChannel, is_watch
from segue.service.switching_channel import Connection
from segue.supervision import spawn

_MAX_TRIES = 3
_CHECK_AFTER_S = 1.0
# A Kubernetes Service still sends new connections to a pod that has just died. With one of two pods left, ten
# connections all miss it in one case of a thousand.
_MIN_CANDIDATES = 10
# A stopping gRPC server cancels the calls that it has received, but not yet begun.
_UNANSWERED_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)


class RepeatingChannel(FailoverChannel):
    """A `FailoverChannel` whose callers do not notice the loss of one server."""

    _check: asyncio.Task[None] | None = None  # All calls share the running check.
    _is_outage = False  # The latest check found no server, and no call or probe has succeeded since.

    def unary_unary(self, method: str, *args: Any, **options: Any) -> Callable[..., Any]:
        return partial(_UnaryCall, self, super().unary_unary(method, *args, **options))

    def unary_stream(self, method: str, *args: Any, **options: Any) -> Callable[..., Any]:
        start: Callable[..., Any] = super().unary_stream(method, *args, **options)
        if is_watch(method):
            return start
        is_download = method.rpartition("/")[2].startswith("Get")
        return partial(_StreamCall, self, start, is_download=is_download)

    async def close(self, grace: float | None = None) -> None:
        self._closed = True
        if self._check is not None:
            self._check.cancel()
            await asyncio.wait([self._check])
        await super().close(grace)

    def _start_check(self) -> asyncio.Task[None] | None:
        """Return the running check of the current server, or a new one. Return None if a check would be useless."""
        if self._is_outage or self._closed:
            return None
        if self._check is None or self._check.done():
            self._check = spawn(self._check_server(), name=f"check {self.address}")
        return self._check

    async def _check_server(self) -> None:
        """Move to a working server unless the current one works."""
        self._is_outage = not await self._stay_or_search(_MIN_CANDIDATES)

    async def _works(self, channel: grpc.aio.Channel) -> bool:
        works = await super()._works(channel)
        if works:
            self._is_outage = False
        return works


class _Call:
    """Stands in for a gRPC call. Its other methods, such as `cancel` and `initial_metadata`, go to the latest try."""

    def __init__(
        self,
        channel: RepeatingChannel,
        start: Callable[..., Any],
        request: Any,
        *,
        timeout: float | None = None,
        **options: Any,
    ) -> None:
        self._channel = channel
        self._start = partial(start, request, **options)
        self._deadline = None if timeout is None else time.monotonic() + timeout
        self._timer: asyncio.TimerHandle | None = None  # Set while a try that may be abandoned is awaited.
        self._start_try()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._try, name)

    @property
    def _has_moved(self) -> bool:
        return self._channel._current is not self._connection

    def _remaining_s(self) -> float | None:
        return None if self._deadline is None else self._deadline - time.monotonic()

    def _start_try(self) -> None:
        self._connection: Connection = self._channel._current
        self._try = self._start(timeout=self._remaining_s())
        self._is_abandoned = False

    async def _first_answer(self, read: Callable[[Any], Awaitable[Any]]) -> Any:
        """Return the result of `read` for the first try that a server answers."""
        for _ in range(_MAX_TRIES - 1):
            self._start_timer()
            try:
                return await self._read(read)
            except grpc.aio.AioRpcError as error:
                is_unanswered = error.code() in _UNANSWERED_CODES and not read_error(error).reason
                if not (is_unanswered and await self._wait_for_server()):
                    raise
            except asyncio.CancelledError:
                task = asyncio.current_task()
                caller_is_cancelled = task is not None and task.cancelling()
                if caller_is_cancelled or not self._is_abandoned or self._channel._closed:
                    raise
            self._start_try()
        return await self._read(read)

    async def _read(self, read: Callable[[Any], Awaitable[Any]]) -> Any:
        try:
            answer = await read(self._try)
        finally:
            self._stop_timer()
        self._channel._is_outage = False
        return answer

    async def _wait_for_server(self) -> bool:
        """Return whether there is a working server for another try, before the call's deadline."""
        channel = self._channel
        if not self._has_moved:
            check = channel._start_check()
            if check is None:
                return False
            await asyncio.wait([check], timeout=self._remaining_s())
            if not check.done():
                return False
        return not (channel._is_outage or channel._closed)

    def _start_timer(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(_CHECK_AFTER_S, self._on_silence)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_silence(self) -> None:
        self._start_timer()
        if self._has_moved:
            self._abandon_if_moved()
            return
        check = self._channel._start_check()
        if check is not None:
            check.add_done_callback(lambda _check: self._abandon_if_moved())

    def _abandon_if_moved(self) -> None:
        is_waiting = self._timer is not None
        if is_waiting and self._has_moved:
            self._is_abandoned = True
            self._try.cancel()


class _UnaryCall(_Call):
    def __await__(self) -> Generator[Any, None, Any]:
        return self._first_answer(lambda call: call).__await__()


class _StreamCall(_Call):
    """A server stream. Each try of a download sends the same messages, so a repeat skips those already delivered."""

    def __init__(self, *args: Any, is_download: bool, **options: Any) -> None:
        self._is_download = is_download
        self._delivered = 0
        super().__init__(*args, **options)

    def _start_try(self) -> None:
        super()._start_try()
        self._to_skip = self._delivered

    async def __aiter__(self) -> AsyncIterator[Any]:
        while True:
            if self._is_download or not self._delivered:
                message = await self._first_answer(self._next_message)
            else:
                message = await self._try.read()
            if message is grpc.aio.EOF:  # type: ignore[attr-defined, unused-ignore]
                return
            self._delivered += 1
            yield message

    async def _next_message(self, call: Any) -> Any:
        while self._to_skip:
            await call.read()
            self._to_skip -= 1
        return await call.read()
