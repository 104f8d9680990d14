"""Random interleavings of requests, restores and checkpoints never corrupt, exhaust or leak KV cache pages.

`FakeEngine` checks the contents of the pages at every step, and the pool's integrity is checked after every action.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from segue.protocol.catalog_facts import ChunkEntry
from segue_worker.paging.errors import InsufficientPagesError
from segue_worker.paging.sequence import Capture, Namespace
from segue_worker.paging.tables import ChunkPages
from tests.services.worker.paging.fake_engine import OTHER_TENANT, TENANT, FakeEngine, Job, Slot, ids, stored_chain
from tests.simulator.checks.pool_integrity import check_integrity

STEP_TOKENS = 96
WINDOWS = [(0,), (0, 32), (0, 300), (40, 0, 600)]


def document(number: int, length: int) -> list[int]:
    """Return the start of one of four documents, which share their first 300 or 520 tokens."""
    shared = [7] * 300 + ([8] * 220 if number >= 2 else [])
    return (shared + [100 + number * 3 + position % 3 for position in range(length)])[:length]


class Workload:
    """Random actions on a page pool. `counts` records how often the rarer situations occurred."""

    def __init__(self, rng: random.Random, pages: int, window_pages: int, long_prompts: bool = False) -> None:
        self.rng = rng
        self.engine = FakeEngine(rng.choice(WINDOWS), pages, window_pages, step_tokens=STEP_TOKENS)
        self.pool = self.engine.pool
        self.counts: Counter[str] = Counter()
        self._long_prompts = long_prompts
        self._captures: dict[Capture, list[list[Slot]]] = {}
        self._old_loads: list[tuple[Job, ChunkPages]] = []

    def run(self, num_actions: int) -> None:
        for _ in range(num_actions):
            jobs = self.engine.jobs
            checkpoints = self.engine.checkpoints
            actions = [  # Each entry is an action, its frequency and its precondition.
                (self.new_request, 4 if self._long_prompts else 8, True),
                (self.restore, 4, self._restorable()),
                (self.overtake_restore, 3, self._restorable()),
                (self.replay_old_events, 1, self._old_loads),
                (self.step, 16, jobs),
                (self.grow, 6, jobs),
                (self.cancel, 1, jobs),
                (self.fork, 1, jobs),
                (self.purge, 1, jobs),
                (self.begin_capture, 8, checkpoints),
                (self.end_capture, 4, self._captures),
                (self.settle, 6, checkpoints),
            ]
            self.rng.choice([action for action, frequency, possible in actions if possible for _ in range(frequency)])()
            check_integrity(self.pool)

    def assert_no_leaks(self) -> None:
        while self.engine.jobs:
            self.cancel()
        while self._captures:
            self.end_capture()
        self.engine.settle_all()
        check_integrity(self.pool)
        for pages in self.pool.pages().values():
            assert pages.free + pages.evictable == pages.total

    # --- Requests ---

    def try_reserve(
        self,
        prompt: Sequence[int],
        max_new_tokens: int,
        namespace: Namespace = TENANT,
        chain: tuple[ChunkEntry, ...] = (),
    ) -> Job | None:
        before = self.pool.pages()
        try:
            job = self.engine.reserve(prompt, max_new_tokens, namespace, chain=chain)
        except InsufficientPagesError:
            assert self.pool.pages() == before
            self.counts["rejections"] += 1
            return None
        if job.end % 16:
            self.counts["partial page matches"] += 1
        return job

    def new_request(self) -> None:
        rng = self.rng
        if self.engine.jobs and rng.random() < 0.4:
            prompt = [*self.engine.jobs[-1].tokens, 5, 6]
            namespace = self.engine.jobs[-1].namespace
        else:
            short = rng.choice([rng.randint(1, 700), 255, 256, 257, 272, 300, 301, 512, 513, 528, 1_100])
            prompt = document(rng.randrange(4), rng.randint(700, 1_700) if self._long_prompts else short)
            namespace = rng.choice([TENANT, OTHER_TENANT])
        chain = stored_chain(prompt[: rng.randrange(1_024)], namespace)
        self.try_reserve(prompt, rng.choice([1, 40, 300]), namespace, chain)

    def step(self) -> Job:
        job = self.rng.choice(self.engine.jobs)
        max_tokens = self.rng.choice([1, 17, STEP_TOKENS])
        for _ in range(self.rng.choice([1, 4, 16])):
            self.engine.step(job, max_tokens)
        return job

    def grow(self) -> None:
        before = self.pool.pages()
        try:
            self.engine.grow(self.rng.choice(self.engine.jobs), self.rng.choice([1, 64, 400]))
        except InsufficientPagesError:
            assert self.pool.pages() == before
            self.counts["refused growths"] += 1
        else:
            self.counts["growths"] += 1

    def cancel(self) -> Job:
        job = self.rng.choice(self.engine.jobs)
        self.engine.release(job)
        return job

    def fork(self) -> None:
        """Continue an ended request twice. The first extends its sequence, so the second must copy the partial page."""
        job = self.cancel()
        for token in (3, 4):
            self.try_reserve([*job.tokens[: job.end], token], max_new_tokens=1, namespace=job.namespace)

    def purge(self) -> None:
        namespace = self.rng.choice(self.engine.jobs).namespace
        running = {job.assignment for job in self.engine.jobs if job.namespace == namespace}
        assert set(self.pool.purge(namespace.owner)) == running
        job = self.try_reserve(document(0, length=600), max_new_tokens=1, namespace=namespace)
        if job:
            assert job.end == 0

    # --- Restores ---

    def _restorable(self) -> list[Job]:
        return [job for job in self.engine.jobs if job.chunks_to_restore]

    def restore(self, max_chunks: int = 4) -> Job:
        """Plan a full restore, find only some chunks available, and complete a second plan for those."""
        job = self.rng.choice(self._restorable())
        available = self.rng.randint(1, max_chunks)
        plan = self.pool.plan_restore(job.assignment, job.chunks_to_restore)
        for chunk in plan[:available]:
            self.engine.load(job, chunk)
        self.engine.restore(job, job.chunks_to_restore[:available])
        self._old_loads += [(job, chunk) for chunk in plan if chunk.groups]
        return job

    def overtake_restore(self) -> None:
        """Let another request compute a longer prefix between a request's restore and its first step."""
        job = self.restore(max_chunks=1)
        running = [other for other in self.engine.jobs if other.started and other.namespace == job.namespace]
        use_running = running and self.rng.random() < 0.5
        other = (
            running[-1]
            if use_running
            else self.try_reserve([*job.tokens, 9], max_new_tokens=40, namespace=job.namespace)
        )
        if other:
            self.engine.run_until(other, min(job.end + self.rng.randint(200, 800), len(other.tokens)))
        check_integrity(self.pool)
        self.engine.step(job, self.rng.choice([1, STEP_TOKENS]))

    def replay_old_events(self) -> None:
        """Report a load after its restore has ended, and a step after its release. Both must be ignored."""
        job, chunk = self.rng.choice(self._old_loads)
        pages = self.pool.pages()
        assert not self.pool.mark_loaded(job.assignment, chunk)
        if job not in self.engine.jobs:
            job.pages.computed(job.max_end)
        assert self.pool.pages() == pages

    # --- Checkpoints ---

    def checkpoint(self) -> None:
        """Make one checkpoint action, if any is possible."""
        if self._captures and self.rng.random() < 0.3:
            self.end_capture()
        elif self.engine.checkpoints:
            self.rng.choice([self.begin_capture, self.settle])()

    def begin_capture(self) -> None:
        token_range = self.rng.choice(self.engine.checkpoints)
        has_window = any(group.window for group in self.pool.groups)
        if has_window and self._is_being_captured(token_range.sequence_id):
            return
        capture = self.pool.begin_capture(token_range)
        if capture:
            assert "w0" in {part.group for part in capture.groups}
            self._captures[capture] = self._contents(capture)
            for slots in self._captures[capture]:
                assert [position for position, _ in slots] == list(range(token_range.start, token_range.end))

    def end_capture(self) -> None:
        capture = self.rng.choice(list(self._captures))
        assert self._contents(capture) == self._captures.pop(capture), "pinned pages were overwritten"
        self.pool.end_capture(capture)
        self.pool.end_capture(capture)  # A repetition is ignored.

    def settle(self) -> None:
        token_range = self.rng.choice(self.engine.checkpoints)
        durable = self.rng.random() < 0.5
        if not self._is_being_captured(token_range.sequence_id):
            self.engine.checkpoints.remove(token_range)
            self.pool.settle_checkpoint(token_range, durable=durable)
            if not durable and self.rng.random() < 0.3:
                self.engine.checkpoints += self.pool.backfill(token_range, ())

    def _is_being_captured(self, sequence_id: int) -> bool:
        return any(capture.sequence_id == sequence_id for capture in self._captures)

    def _contents(self, capture: Capture) -> list[list[Slot]]:
        return [self.engine.read(part.group, part.pages, 0, part.end - part.start) for part in capture.groups]


@pytest.mark.slow
@pytest.mark.long
@settings(max_examples=40, suppress_health_check=list(HealthCheck))
@given(st.randoms(), st.sampled_from([(70, 70), (260, 120), (500, 150)]), st.integers(10, 50))
def test_short_workloads(rng: random.Random, pages: tuple[int, int], num_actions: int) -> None:
    """Hypothesis makes the random choices here, so a failure is shrunk to a small example."""
    workload = Workload(rng, *pages)
    workload.run(num_actions)
    workload.assert_no_leaks()


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    ("pages", "window_pages", "long_prompts"),
    [(130, 130, False), (330, 200, False), (400, 160, True), (600, 250, True)],
)
def test_long_workloads(pages: int, window_pages: int, long_prompts: bool, soak: bool) -> None:
    for seed in range(200 if soak else 8):
        print(f"seed {seed}")
        workload = Workload(random.Random(seed), pages, window_pages, long_prompts)
        workload.run(250)
        workload.assert_no_leaks()


def fill_pool(workload: Workload, conversations: list[list[int]]) -> None:
    """Admit new conversations and follow-ups until one is rejected, then small requests until the pool is 95% full."""
    rng = workload.rng
    while True:
        histories = [*conversations[-8:], *(job.tokens for job in workload.engine.jobs)]
        prompt = ids(rng.randint(1, 900), rng.randrange(1 << 30))
        if histories and rng.random() < 0.75:
            history = rng.choice(histories)
            shared = len(history) if rng.random() < 0.7 else rng.randint(0, len(history))
            prompt = (*history[:shared], *prompt[:40])
        if not workload.try_reserve(prompt, rng.choice([1, 15, 16, 17, 100, 300])):
            break
    while all(pages.free > 0.05 * pages.total for pages in workload.pool.pages().values()):
        assert workload.try_reserve(ids(rng.randint(1, 50), rng.randrange(1 << 30)), max_new_tokens=8)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("grows", [False, True])
def test_every_admitted_request_completes_in_a_nearly_full_pool(soak: bool, grows: bool) -> None:
    seeds = 2_000 if soak else 20
    counts: Counter[str] = Counter()
    for seed in range(seeds):
        print(f"seed {seed}")
        rng = random.Random(seed)
        workload = Workload(rng, pages=rng.choice([90, 160, 300]), window_pages=rng.choice([110, 160]))
        conversations: list[list[int]] = []
        for _ in range(3):
            fill_pool(workload, conversations)
            while workload.engine.jobs:
                if grows and rng.random() < 0.1:
                    workload.grow()
                job = workload.step()
                if job.end == job.max_end or rng.random() < 0.004:
                    workload.engine.release(job)
                    conversations.append(job.tokens[: job.end])
                workload.checkpoint()
            check_integrity(workload.pool)
        workload.assert_no_leaks()
        counts += workload.counts
    paths = ("growths", "refused growths") if grows else ("rejections", "partial page matches")
    assert min(counts[path] for path in paths) >= seeds
