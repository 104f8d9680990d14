"""A stand-in for the host process, whose answers a test writes by hand."""

from __future__ import annotations

import asyncio
import io
import math
import mmap
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import patch

from segue.continuation.layout import Layout, OpaqueGroup
from segue.protocol.catalog_facts import Model
from segue_worker.engines.base import EngineInfo, catalog_groups
from segue_worker.engines.images.fetcher import ImageFetcher
from segue_worker.engines.vllm.engine import VllmEngine
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.host.block_usage import BlockUsage, GroupUsage
from tests.services.worker.engines.driver import Driver
from tests.support.polling import until

PAGE = 32
STEP_TOKENS = 128
STEPS_IN_FLIGHT = 2
WINDOW_CACHE_GROUPS = 2
CONTEXT = 4_096


def make_ready(
    windows: tuple[int | None, ...] = (None,), blocks: int = 100, page: int = PAGE, drafts: int = 0
) -> protocol.Ready:
    """Describe a model with one layer group per window, and two steps in flight.

    A page of full attention takes one block. As in Gemma, a page of a window or of recurrent state takes several,
    here `WINDOW_CACHE_GROUPS`. The limits follow `BlockBudget._usage_of`.
    """
    layout = Layout(tuple(OpaqueGroup(window, page_tokens=page, page_bytes=16 * page) for window in windows))

    def usage_of(group: OpaqueGroup) -> GroupUsage:
        if not group.window:
            return GroupUsage(group.name, count=1, block_size=page)
        usage = GroupUsage(group.name, count=WINDOW_CACHE_GROUPS, block_size=page)
        if group.recurrent:
            return replace(
                usage, decode_blocks=2, prefill_blocks=1 + STEPS_IN_FLIGHT, kept_tokens=1, scratch_blocks=drafts
            )
        decode_blocks = math.ceil((group.window + STEPS_IN_FLIGHT + drafts) / page) + 1
        return replace(
            usage,
            decode_blocks=decode_blocks,
            prefill_blocks=decode_blocks + 1,
            kept_tokens=group.window - 1,
            headroom_blocks=STEPS_IN_FLIGHT * STEP_TOKENS // page,
        )

    shard_bytes = {group.name: (group.page_bytes,) for group in layout.groups}
    return protocol.Ready(
        protocol.ModelDescription(layout, cache_groups={}, architecture={}, variant=None, shard_bytes=shard_bytes),
        block_size=page,
        total_blocks=blocks,
        block_usage=BlockUsage(tuple(map(usage_of, layout.groups)), lookahead_tokens=drafts),
        max_model_len=CONTEXT,
        vocab_size=512,
        max_num_seqs=4,
        max_num_batched_tokens=STEP_TOKENS,
    )


def make_info(ready: protocol.Ready) -> EngineInfo:
    model = Model("ef" * 32, catalog_groups(ready.model.layout), ready.model.layout.chunking.chunk_tokens)
    return EngineInfo(model, "model", ready.model.layout, ready.block_size, ready.max_num_seqs, STEP_TOKENS)


def sampled(job: int, *tokens: int) -> protocol.Sampled:
    return protocol.Sampled({job: tokens}, scores={})


class ScriptedHost:
    """Has the interface of `HostProcess`. It records commands, and by itself answers only pings."""

    def __init__(self, ready: protocol.Ready) -> None:
        self.ready = ready
        self.commands: list[protocol.Command] = []
        self.writes = 0
        self.answers_pings = True
        self.reading = asyncio.Event()  # While it is clear, writes block.
        self.reading.set()
        self._updates: asyncio.Queue[protocol.Update | None] = asyncio.Queue()

    async def take(self, command_type):
        """Wait for a command of this type, and remove it from `commands`."""
        await until(lambda: command_type in map(type, self.commands))
        return self.commands.pop([*map(type, self.commands)].index(command_type))

    async def report(self, *events: protocol.Event, cached=(), evicted=None, preemptions: int = 0) -> None:
        """Send an update, and wait until the engine has handled it."""
        pages = {group.name: cached for group in self.ready.model.layout.groups}
        self._send_update(events, cached=pages, evicted=evicted or {}, preemptions=preemptions)
        await until(self._updates.empty)

    def _send_update(self, events, *, cached, evicted, preemptions: int = 0) -> None:
        update = protocol.Update(events, cached, evicted, free_blocks=0, preemptions=preemptions, prefilled_tokens=0)
        self._updates.put_nowait(update)

    async def share_memory(self, size: int) -> memoryview:
        self.memory = memoryview(mmap.mmap(-1, size))
        return self.memory

    def die(self) -> None:
        self._updates.put_nowait(None)

    async def write(self, data: bytes) -> None:
        await self.reading.wait()
        self.writes += 1
        stream = io.BytesIO(data)
        while header := stream.read(protocol.HEADER.size):
            self.commands.append(protocol.decode(stream.read(*protocol.HEADER.unpack(header))))
            if self.commands[-1] == protocol.Ping() and self.answers_pings:
                self._send_update((protocol.Pong(),), cached={}, evicted={})

    async def receive(self) -> protocol.Update:
        update = await self._updates.get()
        if update is None:
            raise EOFError
        return update

    async def describe_exit(self) -> str:
        return "was killed by signal 9"

    async def stop(self) -> None:
        pass


@asynccontextmanager
async def scripted(
    ready: protocol.Ready | None = None, ping_interval_s: float = 3_600, images: ImageFetcher | None = None
):
    """Run an engine on a scripted host. By default, no ping or pong comes between a test's own messages."""
    with patch("segue_worker.engines.vllm.connection._PING_INTERVAL_S", ping_interval_s):
        host = ScriptedHost(ready or make_ready())
        driver = await Driver.with_host_memory(VllmEngine(make_info(host.ready), host, images))
        try:
            yield driver, host
        finally:
            await driver.engine.aclose()
