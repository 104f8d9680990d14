"""A draining router or worker closes a new tunnel before running it."""

import asyncio

import pytest

from segue.tunnel import CloseReason, Handlers, Registry, Side, Tunnel
from tests.libs.tunnel.support.carriers import pair
from tests.libs.tunnel.support.virtual_time import virtual_time


@virtual_time
async def test_a_tunnel_closed_before_it_runs_sends_the_reason_to_its_peer() -> None:
    async with asyncio.timeout(60), Registry() as registry:
        near, far = pair(depth=64)
        dialing = Tunnel(near, registry, Side.DIALING, Handlers())
        accepting = Tunnel(far, registry, Side.ACCEPTING, Handlers())
        accepting.close(CloseReason.SHUTDOWN, "draining")
        received, _ = await asyncio.gather(dialing.run(), accepting.run())
        assert (received.reason, received.detail, received.by_peer) == (CloseReason.SHUTDOWN, "draining", True)
        assert not registry.tunnels
        with pytest.raises(RuntimeError, match="runs once"):
            await accepting.run()
