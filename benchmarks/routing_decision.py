"""CPU time of one routing decision among 8, 100 and 1,000 workers.

Each prompt has 64 chunks (16k tokens) of a Llama-8B-sized model. All chunks are in the object store and on three SSDs,
up to 20 workers have a random part in GPU pages, and every worker has different costs. Hashing is not included.
"""

from __future__ import annotations

import argparse
import random
import time
from collections.abc import Sequence

from benchmarks.support.report import spread, write_report
from segue.continuation import chain as chains
from segue.continuation.chunking import CHUNK_TOKENS
from segue.controller.catalog_facts import Chunk, ChunkEntry, LayerGroup, Model, Receipt
from segue.controller.discovery import HeartbeatAccepted
from segue.controller.protocol import (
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
from segue.controller.routing.fleet import Fleet
from segue.controller.routing.match import Variant, make_variant
from segue.controller.routing.planner import plan_request

CHUNKS = 64
GROUP = LayerGroup("full-kv8-d128-bfloat16", tuple(range(32)), 0, 8, 128, "bfloat16")
MODEL = Model("ab" * 32, (GROUP,), CHUNK_TOKENS, max_context=131_072)
BYTES_PER_TOKEN = 131_072


class Scenario:
    """A fleet and the prompts to route on it."""

    def __init__(self, workers: int, prompts: int) -> None:
        rng = random.Random(64)
        resident: dict[str, list[Resident]] = {f"w{index}": [] for index in range(workers)}
        on_ssd: dict[str, list[int]] = {worker: [] for worker in resident}
        self._prompts = []
        for index in range(prompts):
            tokens = tuple(range(index, index + CHUNKS * CHUNK_TOKENS + 3))
            request = GenerationRequest(f"r{index}", "m", tokens, len(tokens), 64)
            chain = make_variant(MODEL, request).chain
            for worker in rng.sample(list(resident), min(20, workers)):
                cached = chain.chunks[: rng.randint(1, CHUNKS)]
                resident[worker] += [Resident(chunk.hash, chunk.end, Tier.GPU, MODEL.fingerprint) for chunk in cached]
            for worker in rng.sample(list(resident), min(3, workers)):
                on_ssd[worker] += [short_hash(chunk.hash) for chunk in chain.chunks]
            self._prompts.append((request, Variant(MODEL, chain, _catalog_entries(chain))))
        self._fleet = Fleet()
        for worker, prefixes in resident.items():
            self._fleet.observe(HeartbeatAccepted(_heartbeat(worker, prefixes, on_ssd[worker], rng), True, True), 0.0)

    def mean_decision_ms(self) -> float:
        """Route every prompt once."""
        started_s = time.thread_time()
        for request, variant in self._prompts:
            plan = plan_request(request, [variant], self._fleet, 0.0)
            assert plan.ranked
        return (time.thread_time() - started_s) * 1e3 / len(self._prompts)


def _catalog_entries(chain: chains.Chain) -> tuple[ChunkEntry, ...]:
    receipts = (Receipt(GROUP.name, "b", "k", "e", BYTES_PER_TOKEN * CHUNK_TOKENS, "c"),)
    return tuple(
        ChunkEntry(Chunk(chunk.hash, chunk.parent, chunk.start, chunk.end, receipts=receipts)) for chunk in chain.chunks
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
            TierCost(tier, rng.uniform(0.1, 9.0), rng.uniform(1e6, 1e7), 64)
            for tier in (Tier.GPU, Tier.RAM, Tier.SSD, Tier.PEER, Tier.OBJECT)
        ),
        resident=tuple(resident),
        held=(HeldObjects(Tier.SSD, GROUP.name, tuple(on_ssd)),),
        bytes_per_token=BYTES_PER_TOKEN,
        max_num_batched_tokens=2_048,
    )


def main() -> None:
    """Measure the fleet sizes in turns and write the report."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, nargs="+", default=[8, 100, 1_000])
    parser.add_argument("--prompts", type=int, default=20)
    parser.add_argument("--rounds", type=int, default=15)
    args = parser.parse_args()
    scenarios = {f"{workers} workers": Scenario(workers, args.prompts) for workers in args.workers}
    rounds = [{name: scenario.mean_decision_ms() for name, scenario in scenarios.items()} for _ in range(args.rounds)]
    write_report("routing_decision", {"ms": {name: spread(times[name] for times in rounds) for name in scenarios}})


if __name__ == "__main__":
    main()
