"""A slow consumer's payloads are merged and its route is eventually dropped, without affecting other routes."""

import asyncio
import dataclasses

import pytest

from segue.tunnel import (
    ChannelLimits,
    Closed,
    CloseReason,
    Route,
    RouteClosedError,
    TunnelConfig,
    never_merge,
)
from tests.libs.tunnel.support.harness import FAST, TIMEOUT_S, concatenate, memory_tunnels, until_done
from tests.libs.tunnel.support.virtual_time import virtual_time
from tests.support.polling import until

SMALL = ChannelLimits(max_items=16, max_bytes=4096, high_items=8, high_bytes=3000, congested_s=0.15)
CONFIG = TunnelConfig(ping_interval_s=60, ping_jitter_s=0, close_timeout_s=0.5, route=SMALL)


async def consume(route: Route, into: list[bytes], delay_s: float = 0.0) -> None:
    async for payload in until_done(route):
        into.append(payload)
        if delay_s:
            await asyncio.sleep(delay_s)


@virtual_time
async def test_overflow_drops_only_the_stalled_route() -> None:
    async with memory_tunnels(CONFIG) as pair:
        stopped, stopped_far = await pair.open()
        live = [await pair.open() for _ in range(20)]
        received: list[list[bytes]] = [[] for _ in live]
        consumers = [asyncio.create_task(consume(near, into)) for (near, _), into in zip(live, received, strict=True)]
        for index in range(60):
            if stopped_far.closed is None:
                stopped_far.post(b"%d" % index)
            for _, far in live:
                far.post(b"%d" % index)
            await asyncio.sleep(0.001)
        for _, far in live:
            far.close(CloseReason.DONE)
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*consumers)
        assert all(into == [b"%d" % index for index in range(60)] for into in received)
        assert stopped.closed is not None and stopped.closed.reason is CloseReason.RESOURCE_EXHAUSTED
        # The consumer and the peer are each notified once.
        with pytest.raises(RouteClosedError) as caught:
            await stopped.receive()
        assert caught.value.closed.reason is CloseReason.RESOURCE_EXHAUSTED
        assert stopped_far.closed is not None
        assert stopped_far.closed.reason is CloseReason.RESOURCE_EXHAUSTED and stopped_far.closed.by_peer
        assert not stopped.closed.by_peer
        await pair.dialing.registry.wait_idle(TIMEOUT_S)
        assert [len(ends) for ends in pair.dialing.closes.values()] == [1] * 21
        assert pair.dialing.registry.counters.routes_closed == {"resource_exhausted": 1, "done": 20}


@virtual_time
async def test_a_burst_is_absorbed_by_merging_without_loss() -> None:
    async with memory_tunnels(CONFIG, merge=concatenate) as pair:
        near, far = await pair.open()
        for _ in range(100):
            far.post(b"0123456789")
        far.close(CloseReason.DONE)
        await until(lambda: near.closed is not None)
        received: list[bytes] = []
        await consume(near, received)
        assert b"".join(received) == b"0123456789" * 100
        assert len(received) <= SMALL.max_items


@virtual_time
async def test_slow_consumer_gets_merged_payloads() -> None:
    async with memory_tunnels(CONFIG, merge=concatenate) as pair:
        near, far = await pair.open()
        received: list[bytes] = []
        consumer = asyncio.create_task(consume(near, received, delay_s=0.01))
        for index in range(400):
            far.post(b"%04d" % index)
            await asyncio.sleep(0.001)
        far.close(CloseReason.DONE)
        async with asyncio.timeout(TIMEOUT_S):
            await consumer
        assert b"".join(received) == b"".join(b"%04d" % index for index in range(400))
        assert len(received) < 400


@virtual_time
async def test_lasting_congestion_drops_a_route_without_further_traffic() -> None:
    async with memory_tunnels(CONFIG) as pair:
        near, far = await pair.open()
        for _ in range(SMALL.high_items + 1):
            far.post(b"x")
        await until(lambda: near.inbound.congested_since is not None)
        started = asyncio.get_running_loop().time()
        await until(lambda: near.closed is not None)
        assert near.closed is not None and near.closed.reason is CloseReason.RESOURCE_EXHAUSTED
        assert asyncio.get_running_loop().time() - started >= SMALL.congested_s / 2
        assert len(near.inbound) == 0


@virtual_time
async def test_buffer_below_the_watermark_never_expires() -> None:
    async with memory_tunnels(CONFIG) as pair:
        near, far = await pair.open()
        for _ in range(SMALL.high_items):
            far.post(b"x")
        await asyncio.sleep(SMALL.congested_s * 3)
        assert near.closed is None
        received = [await asyncio.wait_for(near.receive(), TIMEOUT_S) for _ in range(SMALL.high_items)]
        assert received == [b"x"] * SMALL.high_items


@virtual_time
async def test_byte_limit_drops_the_route() -> None:
    async with memory_tunnels(CONFIG, merge=concatenate) as pair:
        near, far = await pair.open()
        for _ in range(10):
            far.post(b"x" * 1000)
        await until(lambda: near.closed is not None)
        assert near.closed is not None and near.closed.reason is CloseReason.RESOURCE_EXHAUSTED


class TestPost:
    """`Route.post` never blocks, even when the tunnel's send queue is full."""

    CONFIG = dataclasses.replace(FAST, command_items=4, route=SMALL)

    @virtual_time
    async def test_merges_without_loss_while_the_carrier_is_blocked(self) -> None:
        async with memory_tunnels(self.CONFIG, merge=concatenate) as pair:
            near, far = await pair.open()
            other_near, other_far = await pair.open()
            pair.accepting_carrier.flowing.clear()
            for index in range(100):
                far.post(b"%02d" % index)
                other_far.post(b"%02d" % (99 - index))
            far.close(CloseReason.DONE)
            pair.accepting_carrier.flowing.set()
            received: list[bytes] = []
            async with asyncio.timeout(TIMEOUT_S):
                await consume(near, received)
            assert b"".join(received) == b"".join(b"%02d" % index for index in range(100))
            other_far.close(CloseReason.DONE)
            received = []
            async with asyncio.timeout(TIMEOUT_S):
                await consume(other_near, received)
            assert b"".join(received) == b"".join(b"%02d" % (99 - index) for index in range(100))

    @virtual_time
    async def test_backlog_overflow_drops_only_its_route(self) -> None:
        async with memory_tunnels(self.CONFIG, merge=never_merge) as pair:
            near, far = await pair.open()
            bystander_near, bystander_far = await pair.open()
            pair.accepting_carrier.flowing.clear()
            bystander_far.post(b"first")
            posted = 0
            while far.closed is None and posted < 1000:
                far.post(b"x")
                posted += 1
            assert posted <= self.CONFIG.command_items + SMALL.max_items + 1
            assert far.closed is not None and far.closed.reason is CloseReason.RESOURCE_EXHAUSTED
            bystander_far.post(b"second")
            pair.accepting_carrier.flowing.set()
            assert await asyncio.wait_for(bystander_near.receive(), TIMEOUT_S) == b"first"
            assert await asyncio.wait_for(bystander_near.receive(), TIMEOUT_S) == b"second"
            await until(lambda: near.closed is not None)
            assert (
                near.closed is not None and near.closed.reason is CloseReason.RESOURCE_EXHAUSTED and near.closed.by_peer
            )
            assert pair.accepting.registry.counters.routes_closed == {"resource_exhausted": 1}

    @virtual_time
    async def test_order_is_kept_between_send_queue_and_backlog(self) -> None:
        async with memory_tunnels(self.CONFIG, merge=concatenate) as pair:
            near, far = await pair.open()
            expected = bytearray()
            received: list[bytes] = []
            consumer = asyncio.create_task(consume(near, received))
            for index in range(300):
                if index % 50 == 10:
                    pair.accepting_carrier.flowing.clear()
                if index % 50 == 40:
                    pair.accepting_carrier.flowing.set()
                    await asyncio.sleep(0)
                far.post(b"%03d" % index)
                expected += b"%03d" % index
            far.close(CloseReason.DONE)
            async with asyncio.timeout(TIMEOUT_S):
                await consumer
            assert b"".join(received) == bytes(expected)


@virtual_time
async def test_stalled_consumer_does_not_block_the_tunnel() -> None:
    """The carrier buffers one frame, so a reader that waited for the stalled route would block all routes."""
    async with memory_tunnels(CONFIG, depth=1) as pair:
        stopped, stopped_far = await pair.open()
        near, far = await pair.open()
        for index in range(100):
            if stopped_far.closed is None:
                stopped_far.post(b"x")
            far.post(b"%d" % index)
            assert await asyncio.wait_for(near.receive(), TIMEOUT_S) == b"%d" % index
        assert stopped.closed is not None
        assert stopped.closed == Closed(CloseReason.RESOURCE_EXHAUSTED, stopped.closed.detail)
