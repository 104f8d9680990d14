"""The gRPC client carrier starts its next read while the previous message is being processed."""

import asyncio
from typing import Any

import pytest

from segue.tunnel import CarrierLostError
from segue.tunnel.eager_coroutine import EagerCoroutine
from segue.tunnel.grpc_carrier import ClientCarrier


class FakeRead:
    """A read with two suspension points that records whether it was started and cancelled."""

    def __init__(self) -> None:
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.started = self.cancelled = False

    async def __call__(self) -> bytes:
        self.started = True
        try:
            return await self.answer + await self._more()
        except asyncio.CancelledError:
            self.cancelled = True
            raise

    async def _more(self) -> bytes:
        await asyncio.sleep(0)
        return b"!"


async def test_eager_call_starts_before_it_is_awaited() -> None:
    operation = FakeRead()
    call = EagerCoroutine(operation())
    assert operation.started
    operation.answer.set_result(b"x")
    assert await call.result() == b"x!"


async def test_immediate_result_or_error_is_kept() -> None:
    async def succeeds() -> int:
        return 7

    async def fails() -> int:
        raise ZeroDivisionError

    assert await EagerCoroutine(succeeds()).result() == 7
    with pytest.raises(ZeroDivisionError):
        await EagerCoroutine(fails()).result()


@pytest.mark.parametrize("steps", [0, 1])
async def test_cancellation_reaches_the_coroutine(steps: int) -> None:
    operation = FakeRead()
    call = EagerCoroutine(operation())

    async def wait() -> bytes:
        return await call.result()

    waiting = asyncio.create_task(wait())
    await asyncio.sleep(0)
    if steps:
        operation.answer.set_result(b"x")
        await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    assert operation.cancelled


class FakeCall:
    """A gRPC call that returns the given messages and then blocks until it breaks."""

    def __init__(self, *messages: bytes) -> None:
        self.messages = list(messages)
        self.reads = 0
        self.broken = asyncio.Event()

    async def read(self) -> Any:
        self.reads += 1
        if self.messages:
            return self.messages.pop(0)
        await self.broken.wait()
        raise asyncio.InvalidStateError("over")

    def cancel(self) -> None:
        self.broken.set()


async def test_next_read_starts_when_a_message_is_returned() -> None:
    call = FakeCall(b"a", b"b", b"c")
    carrier = ClientCarrier(call, "peer")
    for number, expected in enumerate((b"a", b"b", b"c"), 1):
        assert await carrier.read() == expected
        assert call.reads == number + 1
    waiting = asyncio.create_task(carrier.read())
    await asyncio.sleep(0)
    call.broken.set()
    with pytest.raises(CarrierLostError):
        await waiting


async def test_cancel_drops_the_pending_read() -> None:
    call = FakeCall(b"a")
    carrier = ClientCarrier(call, "peer")
    assert await carrier.read() == b"a"
    carrier.cancel()
    assert carrier._next_read is None
    with pytest.raises(CarrierLostError):
        await carrier.read()
