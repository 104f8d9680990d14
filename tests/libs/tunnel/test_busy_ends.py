"""A tunnel survives when one of its ends is stalled or reads slowly. The default limits apply, in virtual time."""

import asyncio
import dataclasses

from segue.tunnel import CloseReason, TunnelConfig
from tests.libs.tunnel.support.carriers import MemoryCarrier
from tests.libs.tunnel.support.harness import TIMEOUT_S, memory_tunnels, until_done
from tests.libs.tunnel.support.virtual_time import block_loop, virtual_time
from tests.support.polling import until

CONFIG = TunnelConfig()
FRAME_S = 0.1


def read_slowly(carrier: MemoryCarrier) -> None:
    read = carrier._inbox.get

    async def slow_read() -> bytes | None:
        await asyncio.sleep(FRAME_S)
        return await read()

    carrier._inbox.get = slow_read  # type: ignore[method-assign]


@virtual_time
async def test_frames_keep_a_tunnel_open_without_pongs() -> None:
    async with memory_tunnels(CONFIG) as pair:
        near, far = await pair.open()
        pair.accepting.tunnel.writer.pong = lambda nonce: None  # type: ignore[method-assign]
        for _ in range(40):
            far.try_send(b"token")
            assert await asyncio.wait_for(near.receive(), TIMEOUT_S) == b"token"
            await asyncio.sleep(1)
        assert pair.dialing.tunnel.health.awaiting_pong and pair.dialing.tunnel.closed is None


@virtual_time
async def test_a_stall_loses_neither_the_peer_nor_a_congested_route() -> None:
    async with memory_tunnels(CONFIG) as pair:
        near, far = await pair.open()
        pair.accepting.tunnel.writer.pong = lambda nonce: None  # type: ignore[method-assign]
        await asyncio.sleep(0.1)
        await until(lambda: pair.dialing.tunnel.health.awaiting_pong)
        for _ in range(CONFIG.route.high_items + 1):
            far.try_send(b"token")
        await until(lambda: near.inbound.congested_since is not None)
        block_loop(60)
        await asyncio.sleep(0.1)
        assert pair.dialing.tunnel.closed is None and near.closed is None


@virtual_time
async def test_a_slow_reader_stays_within_one_window_of_a_fast_writer() -> None:
    now = asyncio.get_running_loop().time
    async with memory_tunnels(CONFIG, depth=10_000) as pair:
        near, far = await pair.open()
        read_slowly(pair.dialing_carrier)
        reading = asyncio.create_task(near.receive(intercept=lambda _payload: True))
        for _ in range(1_000):
            far.try_send(b"token")
            await asyncio.sleep(0.01)
        sent_at = now()
        pair.accepting.tunnel.try_control(b"heartbeat")
        assert await pair.dialing.controls.get() == b"heartbeat"
        # The heartbeat waits behind one window of 16 frames and a few more, not behind the 1,000 payloads.
        assert FRAME_S < now() - sent_at < 25 * FRAME_S
        reading.cancel()


@virtual_time
async def test_a_graceful_close_does_not_wait_for_a_busy_peer_to_acknowledge() -> None:
    async with memory_tunnels(dataclasses.replace(CONFIG, window_frames=8, ack_every=8)) as pair:
        near, far = await pair.open()
        pair.dialing.tunnel.writer.ack = lambda take: None  # type: ignore[method-assign]
        for _ in range(20):
            far.try_send(b"token")
            await asyncio.sleep(0.001)
        assert not pair.accepting.tunnel.writer.window.has_capacity()
        far.close(CloseReason.DONE)
        pair.accepting.tunnel.close()
        assert len([payload async for payload in until_done(near)]) == 20
        assert (await pair.dialing.run).reason is CloseReason.SHUTDOWN
