"""Consuming a route with a callback (`Route.listen`, or the interceptor of `Route.receive`) instead of a task."""

import asyncio
from collections.abc import Callable

import pytest

from segue.tunnel import CloseReason, Route, RouteClosedError, TunnelConfig
from tests.libs.tunnel.support.callbacks import callback_failures
from tests.libs.tunnel.support.harness import TIMEOUT_S, concatenate, memory_tunnels, until
from tests.libs.tunnel.support.virtual_time import virtual_time

CONFIG = TunnelConfig(ping_interval_s=60, ping_jitter_s=0, close_timeout_s=0.5)


class Recorder:
    """Listens to a route and records each call."""

    def __init__(self, route: Route, on_call: Callable[[list[bytes]], None] = lambda _payloads: None) -> None:
        self.route, self.calls, self._on_call = route, list[list[bytes]](), on_call
        route.listen(self)

    def __call__(self, payloads: list[bytes]) -> None:
        self.calls.append(payloads)
        self._on_call(payloads)

    @property
    def received(self) -> bytes:
        return b"".join(payload for call in self.calls for payload in call)

    @property
    def ended(self) -> bool:
        return bool(self.calls) and not self.calls[-1]


@virtual_time
async def test_listener_gets_every_payload_and_then_the_end() -> None:
    async with memory_tunnels(CONFIG, merge=concatenate) as pair:
        routes = [await pair.open() for _ in range(8)]
        recorders = [Recorder(near) for near, _ in routes]
        for number in range(100):
            for _, far in routes:
                far.post(b"%02d" % number)
            if number % 7 == 0:
                await asyncio.sleep(0)
        for _, far in routes:
            far.close(CloseReason.DONE)
        await until(lambda: all(recorder.ended for recorder in recorders))
        for recorder in recorders:
            assert recorder.received == b"".join(b"%02d" % number for number in range(100))
            assert [bool(call) for call in recorder.calls].count(False) == 1
        await pair.dialing.registry.wait_idle(TIMEOUT_S)


@virtual_time
async def test_listener_works_after_a_timed_out_receive() -> None:
    async with memory_tunnels(CONFIG) as pair:
        near, far = await pair.open()
        with pytest.raises(TimeoutError):
            await near.receive(0.01)
        recorder = Recorder(near)
        far.post(b"x")
        await until(lambda: recorder.received == b"x")


@virtual_time
async def test_listeners_of_one_frame_run_in_one_loop_iteration() -> None:
    async with memory_tunnels(CONFIG) as pair:
        routes = [await pair.open() for _ in range(8)]
        iterations, iteration = list[int](), 0
        for near, _ in routes:
            Recorder(near, lambda payloads: iterations.append(iteration) if payloads else None)
        for _, far in routes:
            far.post(b"x")
        while len(iterations) < len(routes):
            await asyncio.sleep(0)
            iteration += 1
        assert len(set(iterations)) == 1


@virtual_time
async def test_switching_between_listener_and_receive_loses_nothing() -> None:
    async with memory_tunnels(CONFIG) as pair:
        near, far = await pair.open()
        far.post(b"early")
        await until(lambda: len(near.inbound))
        first = Recorder(near, lambda _payloads: near.stop_listening())
        await until(lambda: first.calls)
        far.post(b"late")
        assert await near.receive(TIMEOUT_S) == b"late"
        assert first.calls == [[b"early"]]
        second = Recorder(near)
        far.close(CloseReason.DONE)
        await until(lambda: second.ended)
        late = Recorder(near)
        await until(lambda: late.ended)
        assert second.calls == late.calls == [[]]


@virtual_time
async def test_route_allows_only_one_consumer() -> None:
    async with memory_tunnels(CONFIG) as pair:
        near, far = await pair.open()
        Recorder(near)
        with pytest.raises(RuntimeError, match="already has a consumer"):
            near.listen(print)
        with pytest.raises(RuntimeError, match="already has a consumer"):
            await near.receive(TIMEOUT_S)
        waiting = asyncio.create_task(far.receive(TIMEOUT_S))
        await asyncio.sleep(0)
        with pytest.raises(RuntimeError, match="already has a consumer"):
            far.listen(print)
        near.close(CloseReason.CANCELLED)
        with pytest.raises(RouteClosedError):
            await waiting


@virtual_time
async def test_buffered_payloads_arrive_before_a_tunnel_loss() -> None:
    async with memory_tunnels(CONFIG) as pair:
        near, far = await pair.open()
        far.post(b"last")
        await until(lambda: len(near.inbound))
        pair.dialing.run.cancel()
        recorder = Recorder(near)
        await until(lambda: recorder.ended)
        assert recorder.calls == [[b"last"], []]


@virtual_time
async def test_failing_listener_closes_only_its_route() -> None:
    def fail(_payloads: list[bytes]) -> None:
        raise ValueError("injected")

    async with memory_tunnels(CONFIG) as pair:
        (near, far), (other, other_far) = await pair.open(), await pair.open()
        failing, healthy = Recorder(near, fail), Recorder(other)
        far.post(b"x")
        other_far.post(b"y")
        with callback_failures() as failures:
            await until(lambda: near.closed is not None and healthy.calls)
        assert near.closed is not None and near.closed.reason is CloseReason.CANCELLED
        assert failing.calls == [[b"x"]] and healthy.calls == [[b"y"]] and other.closed is None
        assert failures.call_count == 1


@virtual_time
async def test_an_interceptor_gets_nothing_after_the_payload_that_it_declined() -> None:
    async with memory_tunnels(CONFIG) as pair:
        near, far = await pair.open()
        offered: list[bytes] = []

        def intercept(payload: bytes) -> bool:
            offered.append(payload)
            return payload.isdigit()

        for payload in (b"1", b"2", b"end", b"3"):
            far.post(payload)
        assert [await near.receive(intercept=intercept) for _ in range(2)] == [b"end", b"3"]
        assert offered == [b"1", b"2", b"end"]


@virtual_time
async def test_an_interceptors_error_reaches_only_its_receiver() -> None:
    async with memory_tunnels(CONFIG) as pair:
        near, far = await pair.open()
        far.post(b"x")
        far.post(b"1")
        with pytest.raises(ValueError, match="invalid literal"):
            await near.receive(intercept=lambda payload: bool(int(payload)))
        assert await near.receive() == b"1"
