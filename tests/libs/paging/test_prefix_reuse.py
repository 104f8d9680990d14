"""Page-level prefix reuse, from the worker's page pool through its advertised residency to the router's choice."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from libs.continuation.chain import root
from libs.controller.protocol import Candidate, PrefillCost, Resident, Tier
from libs.controller.routing.fleet import Fleet
from libs.controller.routing.match import make_variant
from libs.controller.routing.planner import can_skip_lookup, plan_request
from libs.paging import residency
from libs.paging.admission import Wanted
from libs.paging.pool import PagePool
from libs.paging.route import Continuation
from libs.paging.sizing import GroupSpec, PageSizes
from tests.libs.controller.routing.support import MODEL, SALT, heartbeat, make_request, observe
from tests.libs.paging.pool_device import Device, key, prefix_marks


class Worker:
    """A page pool on a fake device that fails on any read of the wrong KV state."""

    def __init__(self, page: int = 16, pages: int = 250, windows: tuple[int, ...] = (0,)) -> None:
        groups, sizes = [GroupSpec(f"w{window}", window, pages) for window in windows], PageSizes(page, 256, 256)
        self.pool, self._device = PagePool(groups, sizes), Device(groups, sizes)

    def generate(self, prompt: tuple[int, ...], answer: tuple[int, ...] = (0,), salt: str = SALT) -> int:
        """Run a request to its end and return its cached tokens."""
        of = Continuation(MODEL.fingerprint, root(MODEL.fingerprint, salt), "")
        self.pool.reserve(key(1), Wanted(of, prompt, len(answer)), 0.0)
        pages, marks = self.pool.job_pages(key(1)), prefix_marks(of.root, prompt + answer[:-1])
        begun = pages.begin()
        for copy in begun.copies:
            self._device.copy(copy.group, copy.source, copy.target, copy.slots)
        for start in range(begun.start, len(marks), 256):
            end = min(start + 256, len(marks))
            pages.prepare(end)
            self._device.read(pages, marks, start, end)
            self._device.write(pages, marks, start, end)
            pages.computed(end)
        for checkpoint in (*self.pool.progress(key(1), answer), *self.pool.release(key(1), 0.0)):
            self.pool.settled(checkpoint, durable=True)
        self.pool.check_integrity()
        return begun.start

    def fleet(self) -> Fleet:
        """This worker and three empty ones, idle and so fast that most choices between them are near ties."""
        advertised = self.pool.changes(None).came.items()
        resident = tuple(Resident(digest, end, Tier.GPU, model) for digest, (end, model) in advertised)
        prefill = (PrefillCost(8_192, 0.005),)
        others = [heartbeat(name, prefill=prefill) for name in "abc"]
        return observe(Fleet(), heartbeat("holder", resident=resident, prefill=prefill), *others)

    def routed(self, prompt: tuple[int, ...], salt: str = SALT) -> Candidate:
        request = replace(make_request(len(prompt), name=f"r{len(prompt)}"), tokens=prompt, tenant_salt=salt)
        return plan_request(request, [make_variant(MODEL, request)], self.fleet(), 0.0).ranked[0].candidate


def ids(count: int, first: int = 0) -> tuple[int, ...]:
    return tuple(range(first, first + count))


@given(
    prompt=st.integers(1, 800),
    answer=st.integers(1, 300),
    shared=st.integers(1, 1_100),
    suffix=st.integers(0, 300),
    page=st.sampled_from([16, 16, 64, 256]),
)
@example(prompt=208, answer=30, shared=208, suffix=0, page=16)
@example(prompt=256, answer=4, shared=256, suffix=0, page=16)
@settings(max_examples=100)
def test_at_most_one_page_of_a_resident_prefix_is_recomputed(
    prompt: int, answer: int, shared: int, suffix: int, page: int
) -> None:
    worker = Worker(page)
    worker.generate(ids(prompt), ids(answer, prompt))
    shared = min(shared, prompt + answer - 1)  # the last sampled token has no KV state
    second = ids(shared) + ids(suffix, 5_000)
    whole_pages = min(shared, len(second) - 1) // page * page
    choice, cached = worker.routed(second), worker.generate(second)
    assert shared - page <= whole_pages <= choice.cached_tokens <= cached <= shared
    if whole_pages:
        assert (choice.worker, choice.tier) == ("holder", Tier.GPU)


@pytest.mark.parametrize(("shared", "cached"), [(100, 0), (530, 0), (550, 544), (700, 688), (900, 896)])
def test_a_sliding_window_model_reuses_a_page_only_if_its_window_is_resident(shared: int, cached: int) -> None:
    worker = Worker(windows=(0, 32))
    worker.generate(ids(1_000))  # the windowed group keeps positions from 512 on
    assert worker.generate(ids(shared) + ids(20, 5_000)) == cached


def test_another_tenant_reuses_nothing() -> None:
    worker = Worker()
    worker.generate(ids(208))
    assert worker.routed(ids(208), "ef" * 32).cached_tokens == 0
    assert worker.generate(ids(208), salt="ef" * 32) == 0
    assert worker.generate(ids(208)) == 192


@pytest.mark.parametrize("shared", [32, 40], ids=["whole pages", "partial page"])
def test_a_short_match_does_not_protect_a_long_route_from_eviction(shared: int) -> None:
    worker = Worker(pages=40)
    worker.generate(ids(40))
    worker.generate(ids(600))
    assert worker.generate(ids(shared) + ids(600, 5_000)) == 32


def test_only_recently_used_pages_are_advertised_but_all_are_reused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(residency, "MAX_ADVERTISED_PAGES", 20)
    worker = Worker()
    for first in (0, 1_000, 2_000):
        worker.generate(ids(256, first))
    assert len(worker.pool.changes(None).came) == 3 + 20
    assert worker.routed(ids(100)).cached_tokens == 0
    assert worker.generate(ids(100)) == 96
    assert worker.routed(ids(50)).cached_tokens == 48


def test_a_shared_template_page_does_not_skip_the_catalog_lookup() -> None:
    worker, request = Worker(), make_request(208)
    worker.generate(ids(20) + ids(100, 5_000))
    assert not can_skip_lookup(request, make_variant(MODEL, request), worker.fleet(), 0.0)
    worker.generate(request.tokens)
    assert can_skip_lookup(request, make_variant(MODEL, request), worker.fleet(), 0.0)
