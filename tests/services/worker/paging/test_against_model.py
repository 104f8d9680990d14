"""Compare the page pool with a naive model of it, for one full-attention layer group.

The model has no reference counts, index or free list, and recounts everything for each request. It predicts whether a
request is admitted, how many of its tokens are cached, and how many pages are free afterwards.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, field

import pytest

from segue_worker.paging.errors import InsufficientPagesError
from segue_worker.paging.sequence import Namespace
from tests.services.worker.paging.fake_engine import OTHER_TENANT, TENANT, FakeEngine, Job
from tests.simulator.checks.pool_integrity import check_integrity

PAGE = 16
CHUNK = 256
MAX_TURN_ENDS = 16  # As in `prefix_cache`.


@dataclass(eq=False)
class ModelSequence:
    """A cached sequence. `tokens` are its computed tokens, and each page is a unique object."""

    namespace: Namespace
    tokens: list[int]
    pages: list[object]
    copy_source: ModelSequence | None
    running: bool = True
    has_computed: bool = False
    last_used_s: float = 0.0
    turn_ends: set[int] = field(default_factory=set)

    def can_extend(self, end: int) -> bool:
        return not self.running and len(self.tokens) == end

    def eviction_score(self, now_s: float) -> float:
        return (now_s - self.last_used_s + 1e-3) * len(self.pages) / len(self.tokens)


class ModelPool:
    """Assumes that every checkpoint is dropped at once. `sequences` is in order of creation, which breaks all ties."""

    def __init__(self, total_pages: int) -> None:
        self.total_pages = total_pages
        self.sequences: list[ModelSequence] = []

    def free_pages(self, also_used: Sequence[object] = ()) -> int:
        return self.total_pages - len({page for sequence in self.sequences for page in sequence.pages}.union(also_used))

    def reserve(
        self, namespace: Namespace, prompt: list[int], max_new_tokens: int, now_s: float, max_cached: int
    ) -> ModelSequence | None:
        matches = [
            (sequence, end)
            for sequence in self.sequences
            for end in {*range(PAGE, len(sequence.tokens) + 1, PAGE), *sequence.turn_ends}
            if sequence.namespace == namespace and end <= max_cached and sequence.tokens[:end] == prompt[:end]
        ]
        source, cached = max(matches, key=lambda match: (match[1], match[0].can_extend(match[1])), default=(None, 0))
        if source and source.can_extend(cached):
            sequence = source
        else:
            shared = source.pages[: cached // PAGE] if source else []
            sequence = ModelSequence(namespace, prompt[:cached], shared, copy_source=source if cached % PAGE else None)
        needed = math.ceil((len(prompt) + max_new_tokens - 1) / PAGE) - len(sequence.pages)
        if not self._evict_until_free(sequence, needed, now_s):
            whole_pages = cached // PAGE * PAGE
            return self.reserve(namespace, prompt, max_new_tokens, now_s, whole_pages) if cached % PAGE else None
        sequence.running = True
        sequence.pages += [object() for _ in range(needed)]
        if sequence is not source:
            self.sequences.append(sequence)
        return sequence

    def _evict_until_free(self, sequence: ModelSequence, needed: int, now_s: float) -> bool:
        protected = {sequence, sequence.copy_source, *(other.copy_source for other in self.sequences)}
        idle = [other for other in self.sequences if not other.running and other not in protected]
        idle.sort(key=lambda other: -other.eviction_score(now_s))
        before = list(self.sequences)
        while self.free_pages(sequence.pages) < needed:
            if not idle:
                self.sequences = before
                return False
            self.sequences.remove(idle.pop(0))
        return True

    def release(self, sequence: ModelSequence, now_s: float) -> None:
        if not sequence.has_computed:
            self.sequences.remove(sequence)
            return
        end = len(sequence.tokens)
        sequence.running = False
        sequence.last_used_s = now_s
        del sequence.pages[math.ceil(end / PAGE) :]
        sequence.turn_ends |= {position for position in (end, end // PAGE * PAGE) if position % CHUNK}
        sequence.turn_ends = set(sorted(sequence.turn_ends)[-MAX_TURN_ENDS:])


def random_prompt(rng: random.Random) -> list[int]:
    """Return the start of one of three documents that share 300 tokens. It often ends at or near a chunk's end."""
    length = rng.choice([rng.randint(1, 700), 255, 256, 257, 272, 512, 513])
    variant = rng.randrange(3)
    return ([1] * 300 + [2 + variant] * 120 + [9 + variant, 10 + variant] * 150)[:length]


@pytest.mark.matrix
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_the_pool_agrees_with_the_model(seed: int) -> None:
    rng = random.Random(seed)
    total_pages = rng.choice([50, 90, 160])
    engine = FakeEngine(pages=total_pages)
    model = ModelPool(total_pages)
    sequences: dict[Job, ModelSequence] = {}
    admitted = cache_hits = 0
    for _ in range(220):
        if not sequences or rng.random() < 0.45:
            namespace = rng.choice([TENANT, OTHER_TENANT])
            prompt = random_prompt(rng)
            if sequences and rng.random() < 0.2:
                prompt = [*rng.choice(engine.jobs).tokens, 77]
            max_new_tokens = rng.choice([1, 20, 200])
            sequence = model.reserve(namespace, prompt, max_new_tokens, engine.now_s + 1, len(prompt) - 1)
            if sequence is None:
                with pytest.raises(InsufficientPagesError):
                    engine.reserve(prompt, max_new_tokens, namespace)
                continue
            job = engine.reserve(prompt, max_new_tokens, namespace)
            assert job.end == len(sequence.tokens)
            engine.begin(job)
            sequences[job] = sequence
            admitted += 1
            if job.end > 0:
                cache_hits += 1
        elif rng.random() < 0.6:
            job, sequence = rng.choice(list(sequences.items()))
            engine.run_until(job, min(job.end + rng.randint(1, 300), job.max_end))
            sequence.tokens = job.tokens[: job.end]
            sequence.copy_source = None
            sequence.has_computed = True
        else:
            job = rng.choice(engine.jobs)
            engine.release(job)
            model.release(sequences.pop(job), engine.now_s)
        engine.settle_all(durable=False)
        check_integrity(engine.pool)
        assert engine.pool.pages()["w0"].free == model.free_pages()
    assert admitted > 20
    assert cache_hits > 5
