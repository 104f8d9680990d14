"""CPU time of hashing and routing an agent's prompt among 8, 100 and 1,000 workers.

Each prompt has 370 chunks (95k tokens) of a Llama-8B-sized model, of which the last three are new. Up to 100 workers
have the shared system prompt in GPU pages, and every worker has different costs. The history is in the object store
and on three SSDs. In a `step`, one worker also has it in GPU pages; in a `restore`, none does.
"""

from __future__ import annotations

import argparse
import random
import time
from collections.abc import Sequence
from dataclasses import replace

from benchmarks.support.report import spread, write_report
from segue.continuation import chain as chains
from segue.continuation.chunking import CHUNK_TOKENS
from segue.protocol.catalog_facts import Chunk, ChunkEntry, LayerGroup, Model, Receipt
from segue.protocol.messages import (
    DecodeCost,
    GenerationRequest,
    Heartbeat,
    HeldObjects,
    Load,
    Pages,
    PrefillCost,
    Resident,
    Tier,
    TierCost,
    short_hash,
)
from segue.token_ids import TokenIds
from segue_router.routing.discovery import HeartbeatAccepted
from segue_router.routing.fast_path import device_prefix, plan_on_device, rest_is_new
from segue_router.routing.fleet import Fleet
from segue_router.routing.match import hash_prompt
from segue_router.routing.planner import plan_request

CHUNKS = 370
SHARED_CHUNKS = 80
NEW_CHUNKS = 3
GROUP = LayerGroup("full-kv8-d128-bfloat16", tuple(range(32)), 0, 8, 128, "bfloat16")
MODEL = Model("ab" * 32, (GROUP,), CHUNK_TOKENS, max_context=131_072)
BYTES_PER_TOKEN = 131_072


class Scenario:
    """A fleet and the prompts to route on it."""

    def __init__(self, workers: int, prompts: int, *, on_device: bool) -> None:
        rng = random.Random(64)
        resident: dict[str, dict[chains.Node, None]] = {f"w{index}": {} for index in range(workers)}
        on_ssd: dict[str, list[int]] = {worker: [] for worker in resident}
        self._on_device = on_device
        self._prompts = []
        for index in range(prompts):
            tokens = [*range(SHARED_CHUNKS * CHUNK_TOKENS), *[index] * ((CHUNKS - SHARED_CHUNKS) * CHUNK_TOKENS + 99)]
            request = GenerationRequest(f"r{index}", "m", TokenIds(tokens), len(tokens), 64)
            history = hash_prompt(MODEL, request).chain.chunks[:-NEW_CHUNKS]
            for worker in list(resident)[:100]:
                resident[worker] |= dict.fromkeys(history[:SHARED_CHUNKS])
            holders = rng.sample(list(resident), min(3, workers))
            if on_device:
                resident[holders[0]] |= dict.fromkeys(history)
            for worker in holders:
                on_ssd[worker] += [short_hash(chunk.hash) for chunk in history]
            self._prompts.append((request, _catalog_entries(history)))
        self._fleet = Fleet()
        for worker, chunks in resident.items():
            prefixes = [Resident(chunk.hash, chunk.end, Tier.GPU, MODEL.fingerprint) for chunk in chunks]
            self._fleet.observe(HeartbeatAccepted(_heartbeat(worker, prefixes, on_ssd[worker], rng), True, True), 0.0)

    def mean_decision_ms(self) -> float:
        """Route every prompt once."""
        started_s = time.thread_time()
        for request, entries in self._prompts:
            prompt = hash_prompt(MODEL, request)
            tokens = device_prefix(request, prompt, self._fleet, 0.0)
            if tokens and rest_is_new(request, prompt, self._fleet, tokens):
                plan = plan_on_device(request, [prompt], [tokens], self._fleet, 0.0)
            else:
                plan = plan_request(request, [replace(prompt, entries=entries)], self._fleet, 0.0)
            assert plan and plan.ranked and plan.is_fast_path == self._on_device
        return (time.thread_time() - started_s) * 1e3 / len(self._prompts)


def _catalog_entries(chunks: Sequence[chains.Node]) -> tuple[ChunkEntry, ...]:
    receipts = (Receipt(GROUP.name, "b", "k", BYTES_PER_TOKEN * CHUNK_TOKENS, "c"),)
    return tuple(
        ChunkEntry(Chunk(chunk.hash, chunk.parent, chunk.start, chunk.end, receipts=receipts)) for chunk in chunks
    )


def _heartbeat(worker: str, resident: Sequence[Resident], on_ssd: Sequence[int], rng: random.Random) -> Heartbeat:
    return Heartbeat(
        worker=worker,
        epoch=1,
        sequence=1,
        load=Load(rng.uniform(0, 400), active=rng.randint(0, 8), pages=Pages(20_000, 10_000, evictable=9_000)),
        lanes=16,
        page_tokens=16,
        max_context=MODEL.max_context,
        models=(MODEL.fingerprint,),
        prefill=tuple(PrefillCost(1 << power, rng.uniform(0.1, 0.2)) for power in (9, 13, 17)),
        decode=(DecodeCost(1, 10.0), DecodeCost(16, 30.0)),
        tiers=tuple(
            TierCost(tier, rng.uniform(0.1, 9.0), rng.uniform(1e6, 1e7))
            for tier in (Tier.GPU, Tier.RAM, Tier.SSD, Tier.PEER, Tier.OBJECT)
        ),
        resident=tuple(resident),
        held=(HeldObjects(Tier.SSD, GROUP.name, tuple(on_ssd)),),
        bytes_per_token=BYTES_PER_TOKEN,
        max_num_batched_tokens=2_048,
    )


def main() -> None:
    """Measure every fleet size in each round, and write the report."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, nargs="+", default=[8, 100, 1_000])
    parser.add_argument("--prompts", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=15)
    args = parser.parse_args()
    scenarios = {
        f"{kind}, {workers} workers": Scenario(workers, args.prompts, on_device=kind == "step")
        for kind in ("step", "restore")
        for workers in args.workers
    }
    rounds = [{name: scenario.mean_decision_ms() for name, scenario in scenarios.items()} for _ in range(args.rounds)]
    write_report("routing_decision", {"ms": {name: spread(times[name] for times in rounds) for name in scenarios}})


if __name__ == "__main__":
    main()
