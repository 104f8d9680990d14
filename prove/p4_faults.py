"""Every kind of damage and failure of every tier, under a request that wants its chunks: the exact tokens, at worst
computed anew, and not much later than computing them would have been; each counted.

A fault is planted, then a chat's next turn is asked for with the chain that the catalog knows. Just before, the same
number of tokens that nobody knows is computed on the same worker: the yardstick. The object store lies behind a link
that can be cut. Disk full is played at the write itself (`os.writev` says ENOSPC): a small file system would need a
mount.
"""

from __future__ import annotations

import asyncio
import errno
import os
import random
import statistics
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from io import BytesIO
from pathlib import Path
from unittest.mock import patch

import numpy as np
from minio import Minio
from pydantic import JsonValue

from libs.chunks import directory_files
from libs.chunks.memory import HostMemory
from libs.continuation import objects
from libs.continuation.keys import parse_key
from libs.continuation.object_format import ObjectMetadata
from libs.continuation.objects import object_key
from libs.controller.catalog_facts import Node
from libs.controller.protocol import Tier
from prove import paths
from prove.checks import Checks
from prove.paths import History
from prove.peer_server import PeerServer, peer_server
from prove.report import Claim, Outcome, Size
from prove.worker_bench import Ask, Backing, Bench, Exchange, backed, fresh_salt, loaded
from tests.support.cluster import Stage
from tests.support.fault_proxy import FaultProxy
from tests.support.prompts import Prose
from tests.support.reference import Court, Generation, Judge, Tally

CLAIM = Claim(
    "4-faults",
    "damage on each tier, a forged token list, a full disk, a store that refuses, stalls or resets: the exact tokens, "
    "TTFT <= recompute + 300 ms or 10 %, each counted",
    seed=48,
)
LOSS_MS, LOSS_SHARE = 300.0, 0.1
_MORE = 24
KINDS = ("bit flip", "truncated", "swapped")


@dataclass(frozen=True)
class _Plan:
    histories: int
    prompt: int
    new: int
    kv_bytes: int
    """Room for a few chats, so that other requests can push one out."""
    timed: bool


@dataclass
class Case:
    """One fault over all histories. `counted`: by how much the counters that name it grew."""

    name: str
    ttft_ms: list[float] = field(default_factory=list)
    recompute_ms: list[float] = field(default_factory=list)
    restored: list[int] = field(default_factory=list)
    counted: int = 0

    @property
    def late_ms(self) -> list[float]:
        """Beyond what is allowed, per request; the yardstick is the median: one computation may be slow by chance."""
        yardstick = statistics.median(self.recompute_ms)
        allowed = yardstick + max(LOSS_MS, LOSS_SHARE * yardstick)
        return [round(ttft - allowed, 1) for ttft in self.ttft_ms]


async def run(size: Size, stage: Stage | None) -> Outcome:
    """See the module."""
    plan = _Plan(5, 1_000, 24, 192 << 20, timed=True) if size is Size.FULL else _Plan(1, 560, 6, 4 << 20, timed=False)
    async with backed(stage) as backing, AsyncExitStack() as stack:
        host, _, port = backing.s3["s3_endpoint"].rpartition("//")[2].rpartition(":")
        link = await stack.enter_async_context(FaultProxy(host, int(port)))
        beyond = replace(backing, s3={**backing.s3, "s3_endpoint": f"http://{link.address}"})
        court = await stack.enter_async_context(Judge(backing.folder).court())
        values = {"kv_bytes": plan.kv_bytes, "lanes": 2, "restore_loss_ms": LOSS_MS, "hedge_ms": 100.0}
        async with Bench(backing.folder, values, beyond) as bench:
            scene = _Scene(plan, bench, backing, link, court)
            await scene.play()
        return judged(scene.cases, await court.verdicts(), timed=plan.timed)


class _Scene:
    """Plays the faults, one after the other, on one worker that starts anew for each."""

    def __init__(self, plan: _Plan, bench: Bench, backing: Backing, link: FaultProxy, court: Court) -> None:
        self._plan, self._bench, self._link, self._court = plan, bench, link, court
        self._prose, self._draw = Prose(backing.folder, CLAIM.seed), random.Random(CLAIM.seed)
        s3 = backing.s3
        self._bucket = s3["s3_bucket"]
        self._store = Minio(
            s3["s3_endpoint"].rpartition("//")[2], s3["s3_access_key"], s3["s3_secret_key"], secure=False,
            region="us-east-1",
        )  # fmt: skip
        self.cases: list[Case] = []

    async def play(self) -> None:
        """All of them, or one of each sort."""
        for kind in KINDS:
            await self._case(f"ssd: {kind}", partial(self._damage_files, kind=kind), Tier.SSD)
            await self._case(f"object: {kind}", partial(self._damage_objects, kind=kind), Tier.OBJECT)
            await self._case(f"peer: {kind}", partial(self._damage_files, kind=kind), Tier.PEER)
            if not self._plan.timed:
                break
        await self._case("ram: bit flip", self._flip_memory, Tier.RAM)
        await self._case("other tokens under one hash", self._forge, Tier.OBJECT)
        for kind in ("refusing", "slow", "silent", "resetting") if self._plan.timed else ():
            await self._case(f"store {kind}", partial(self._cut, kind=kind), Tier.OBJECT)
        await self._case("ssd: bit flip, store refusing", self._flip_and_refuse, Tier.SSD)
        await self._full_disk()

    async def _histories(self) -> list[History]:
        """Fresh chats, durable in the store and on the disk of the worker."""
        found: list[History] = []
        for _ in range(self._plan.histories):
            salt = fresh_salt()
            played = await paths.cold(self._bench, self._prose.prompt(self._plan.prompt), 4, salt)
            nodes = await self._bench.durable(played.exchange.processed, salt)
            await self._bench.handlers.checkpointer.drain(60.0)
            found.append(played.history(salt, nodes))
        return found

    async def _case(self, name: str, plant: Callable[[History], Awaitable[History | None]], tier: Tier) -> None:
        bench, case = self._bench, Case(name)
        histories = await self._histories()
        made_in = bench.chunk_dir
        await bench.restart(
            fresh_directory=tier in (Tier.OBJECT, Tier.PEER),
            values={"ram_bytes": (64 << 20) if tier is Tier.RAM else 0},
        )
        async with self._peer(made_in if tier is Tier.PEER else None) as peer:
            for one in histories:
                if peer is not None:
                    one = paths.at_peer(one, peer)
                    await paths.known_peer(bench, peer)
                planted = await plant(one) or one
                await self._measure(case, planted, tier)
                self._link.heal()
        self.cases.append(case)

    @asynccontextmanager
    async def _peer(self, directory: Path | None) -> AsyncIterator[PeerServer | None]:
        if directory is None:
            yield None
            return
        self._made_in = directory
        assert self._bench.channel is not None
        async with peer_server(directory, self._bench.channel, f"peer-{fresh_salt()[:8]}") as served:
            yield served
        self._made_in = None

    _made_in: Path | None = None

    async def _measure(self, case: Case, history: History, tier: Tier) -> None:
        bench = self._bench
        tokens = [*history.tokens, *self._prose.continuation(_MORE)]
        cold = await bench.run(Ask([tokens[0], *self._prose.continuation(len(tokens) - 1)], 1, fresh_salt()))
        before = self._counts()
        asked = Ask(tokens, self._plan.new, history.salt, chain=history.nodes, tier=tier)
        exchange: Exchange = await bench.run(asked)
        case.ttft_ms.append(exchange.ttft_ms)
        case.recompute_ms.append(cold.ttft_ms)
        case.restored.append(exchange.usage.restored_tokens)
        case.counted += self._counts() - before
        await self._court.submit(case.name, Generation(f"{case.name}-{len(case.ttft_ms)}", tokens, exchange.tokens))

    def _counts(self) -> int:
        """Of everything that names a fault of a tier."""
        counts = self._bench.storage.counts
        restore = counts.restore
        return (
            restore.corrupt + restore.gone + restore.unavailable + restore.too_slow + restore.hedged + restore.resting
        )

    # --- faults ---

    def _files(self, history: History) -> list[Path]:
        folder = self._made_in or self._bench.chunk_dir
        found = [
            path for node in history.nodes for path in (folder / "v1").glob(f"*/*/{node.chunk.hash}/*/*.safetensors")
        ]
        assert found, "nothing to damage"
        return found

    async def _damage_files(self, history: History, kind: str) -> None:
        files = self._files(history)
        bodies = [path.read_bytes() for path in files]
        for number, path in enumerate(files):
            path.write_bytes(damaged(bodies, number, kind, self._draw))

    async def _flip_and_refuse(self, history: History) -> None:
        await self._damage_files(history, "bit flip")
        await self._cut(history, "refusing")

    async def _damage_objects(self, history: History, kind: str) -> None:
        keys = [receipt.key for node in history.nodes for receipt in node.chunk.receipts]

        def plant() -> None:
            bodies = [self._store.get_object(self._bucket, key).read() for key in keys]
            for number, key in enumerate(keys):
                body = damaged(bodies, number, kind, self._draw)
                self._store.put_object(self._bucket, key, BytesIO(body), len(body))

        await asyncio.to_thread(plant)

    async def _cut(self, _history: History, kind: str) -> None:
        match kind:
            case "refusing":
                self._link.refuse = True
                self._link.reset()
            case "slow":
                self._link.delay(2.0)
            case "silent":
                self._link.blackhole()
            case "resetting":
                self._link.cut_after(40_000)

    async def _flip_memory(self, history: History) -> None:
        """What a first turn has brought to memory, and whose pages then went, is changed there."""
        bench = self._bench
        await bench.run(Ask([*history.tokens, 7], 1, history.salt, chain=history.nodes, tier=Tier.SSD))
        await bench.handlers.checkpointer.drain(60.0)
        (memory,) = (tier for tier in bench.storage.tiers if isinstance(tier, HostMemory))
        names = {node.chunk.hash for node in history.nodes}
        flipped = 0
        for key in memory.objects():
            if key.hash in names and (data := memory.peek(key)) is not None:
                data[len(data) // 2] ^= 1
                flipped += 1
        assert flipped, "nothing in memory to flip"
        await paths.flood(bench, self._prose)
        assert not bench.resident(history.processed, history.salt), "its pages are still there"

    async def _forge(self, history: History) -> History:
        """An object that says its tokens have this hash, and has others: as after a collision of the digest."""
        layout = {group.name: group for group in loaded(self._bench.folder).identity.layout.groups}
        nodes: list[Node] = []
        for node in history.nodes:
            receipts = []
            for receipt in node.chunk.receipts:
                key, group, chunk = parse_key(receipt.key), layout[receipt.group], node.chunk
                count = chunk.end - chunk.start
                tokens = [self._draw.randrange(6, 500) for _ in range(count)]
                about = ObjectMetadata(
                    key.fingerprint, chunk.parent, chunk.hash, key.owner, group.name, chunk.start, chunk.end
                )
                raw = np.zeros(count * group.tensor_bytes_per_token, np.uint8)
                parts = dict.fromkeys(group.layers, raw)
                with patch.object(objects, "node_hash", lambda _parent, _tokens, named=chunk.hash: named):
                    made = objects.encode_object(about, group, tokens, parts, parts)
                body = made.to_bytes()
                at = object_key(about, made.content_id).text
                await asyncio.to_thread(self._store.put_object, self._bucket, at, BytesIO(body), len(body))
                receipts.append(replace(receipt, key=at, content_id=made.content_id, size=len(body)))
            nodes.append(replace(node, chunk=replace(node.chunk, receipts=tuple(receipts)), replicas=()))
        return replace(history, nodes=tuple(nodes))

    async def _full_disk(self) -> None:
        """Every write to the chunk directory fails; the store still gets everything, and requests notice nothing."""
        case = Case("disk full")

        def full(handle: int, parts: object) -> int:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        await self._bench.restart(fresh_directory=True)
        directory = self._bench.storage.counts.directory
        assert directory is not None
        with patch.object(directory_files.os, "writev", full):
            histories = await self._histories()
            case.counted += self._bench.storage.counts.checkpoint.local_failed
        await self._bench.restart(fresh_directory=True)
        with patch.object(directory_files.os, "writev", full):
            for one in histories:
                await self._measure(case, one, Tier.OBJECT)
        self.cases.append(case)


def damaged(bodies: list[bytes], number: int, kind: str, draw: random.Random) -> bytes:
    """The body of that number, spoilt; swapped: the next one's."""
    body = bodies[number]
    match kind:
        case "bit flip":
            at = draw.randrange(len(body))
            return body[:at] + bytes([body[at] ^ (1 << draw.randrange(8))]) + body[at + 1 :]
        case "truncated":
            return body[: draw.randrange(len(body))]
        case _:
            return bodies[(number + 1) % len(bodies)]


def judged(cases: list[Case], tallies: dict[str, Tally], *, timed: bool) -> Outcome:
    """Exact, counted, and (where times mean something) in time."""
    checks = Checks()
    least = 17 if timed else 7
    checks.check("faults", len(cases), f">= {least}", len(cases) >= least)
    for case in cases:
        tally = tallies.get(case.name, Tally())
        checks.check(f"{case.name}: exact", tally.figures(), "no wrong token", tally.exact)
        checks.check(f"{case.name}: counted", case.counted, "> 0", case.counted > 0)
        if timed:
            late = max(case.late_ms)
            checks.check(f"{case.name}: ms beyond recompute + budget", late, "<= 0", late <= 0)
    rows: dict[str, JsonValue] = {
        case.name: {
            "ttft_ms": [round(one, 1) for one in case.ttft_ms],
            "recompute_ms": [round(one, 1) for one in case.recompute_ms],
            "restored_tokens": [*case.restored],
            "counted": case.counted,
        }
        for case in cases
    }
    return checks.outcome({"cases": rows, "unsupported here": ["a small file system: ENOSPC is played at the write"]})
