"""A stand-in for the host process, whose answers a test writes by hand."""

from __future__ import annotations

import asyncio
import mmap
from contextlib import asynccontextmanager
from unittest.mock import patch

from segue.continuation.layout import Layout, OpaqueGroup
from segue.protocol.catalog_facts import Model
from segue.protocol.messages import NO_PROMPT_LOGPROBS
from segue_worker.engines.base import EngineInfo, catalog_groups
from segue_worker.engines.vllm.engine import VllmEngine
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.host.needs import BlockNeeds, GroupNeeds
from segue_worker.engines.vllm.images import ImageFetcher
from tests.services.worker.engines.driver import Driver
from tests.support.polling import until

PAGE = 32
STEP_TOKENS = 128
CONTEXT = 4_096


def make_ready(
    windows: tuple[int | None, ...] = (None,), blocks: int = 100, page: int = PAGE, drafts: int = 0
) -> protocol.Ready:
    """Describe a model with one layer group per window. As in Gemma, a sliding-window page takes several blocks."""
    layout = Layout(tuple(OpaqueGroup(window, page, 16 * page) for window in windows))

    def needs(group: OpaqueGroup) -> GroupNeeds:
        if not group.window:
            return GroupNeeds(group.name, 1, page)
        if group.recurrent:
            return GroupNeeds(group.name, 2, page, 2, 3, kept_tokens=1, scratch_blocks=drafts)
        decode = -(-(group.window + 2 + drafts) // page) + 1
        return GroupNeeds(group.name, 2, page, decode, decode + 1, group.window - 1, 2 * STEP_TOKENS // page)

    return protocol.Ready(
        protocol.ModelDescription(layout, {}, {}, None, {group.name: (group.page_bytes,) for group in layout.groups}),
        block_size=page,
        total_blocks=blocks,
        needs=BlockNeeds(tuple(map(needs, layout.groups)), drafts),
        max_model_len=CONTEXT,
        vocab_size=512,
        max_num_seqs=4,
        max_num_batched_tokens=STEP_TOKENS,
    )


def make_info(ready: protocol.Ready) -> EngineInfo:
    model = Model("ef" * 32, catalog_groups(ready.model.layout), ready.model.layout.chunking.chunk_tokens)
    return EngineInfo(model, "model", ready.model.layout, ready.block_size, ready.max_num_seqs, STEP_TOKENS)


def sampled(job: int, *tokens: int) -> protocol.Sampled:
    return protocol.Sampled([(job, tokens, (), NO_PROMPT_LOGPROBS)])


class ScriptedHost:
    """Has the interface of `HostProcess`. It records commands, and by itself answers only pings."""

    def __init__(self, ready: protocol.Ready) -> None:
        self.ready = ready
        self.commands: list[protocol.Command] = []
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
        self._updates.put_nowait(protocol.Update(events, pages, evicted or {}, 0, preemptions, 0))
        await until(self._updates.empty)

    async def share_memory(self, size: int) -> memoryview:
        self.memory = memoryview(mmap.mmap(-1, size))
        return self.memory

    def die(self) -> None:
        self._updates.put_nowait(None)

    async def write(self, data: bytes) -> None:
        await self.reading.wait()
        self.commands.append(protocol.decode(data[protocol.HEADER.size :]))
        if self.commands[-1] == protocol.Ping() and self.answers_pings:
            self._updates.put_nowait(protocol.Update((protocol.Pong(),), {}, {}, 0, 0, 0))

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
