"""The consumer of a route: the task that calls `Route.receive`, and its interceptor."""

import asyncio

import pytest

from segue.tunnel import CloseReason, RouteClosedError, TunnelConfig
from tests.libs.tunnel.support.harness import memory_tunnels
from tests.libs.tunnel.support.virtual_time import virtual_time
from tests.support.polling import until

CONFIG = TunnelConfig(ping_interval_s=60, ping_jitter_s=0, close_timeout_s=0.5)


@virtual_time
async def test_route_allows_only_one_consumer() -> None:
    async with memory_tunnels(CONFIG) as pair:
        near, far = await pair.open()
        waiting = asyncio.create_task(far.receive())
        await asyncio.sleep(0)
        with pytest.raises(RuntimeError, match="already has a consumer"):
            await far.receive()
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
        await until(lambda: near.closed is not None)
        assert await near.receive() == b"last"
        with pytest.raises(RouteClosedError):
            await near.receive()


@virtual_time
async def test_posting_too_large_a_payload_ends_the_route_for_both_consumers() -> None:
    async with memory_tunnels(CONFIG) as pair:
        near, far = await pair.open()
        far.post(bytes(CONFIG.max_frame_bytes))
        far.post(b"discarded")
        for route in (far, near):
            with pytest.raises(RouteClosedError) as caught:
                await route.receive()
            assert caught.value.closed.reason is CloseReason.PROTOCOL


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
