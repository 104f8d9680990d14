"""Which requests of a draining worker fit on other workers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from segue.protocol.messages import Load, Pages
from segue_router.routing.handover import Movable, fitting_elsewhere
from tests.services.router.routing.support import MODEL, fleet_of, heartbeat, make_request


def fitting(lengths: list[int], *others: dict[str, Any]) -> list[int]:
    """Return the indices of the prompts that fit on these workers. Each request also has 16 tokens of output."""
    leaving = heartbeat("leaving", draining=True, handing_over=True)
    fleet = fleet_of(leaving, *(heartbeat(f"w{n}", **changes) for n, changes in enumerate(others)))
    requests = [replace(make_request(length, str(n)), tokenizer="t") for n, length in enumerate(lengths)]
    return [int(name) for name in fitting_elsewhere(fleet, [Movable(one, MODEL.fingerprint) for one in requests])]


@pytest.mark.parametrize(
    "changes",
    [
        {"draining": True},
        {"models": ("other",)},
        {"tokenizer": "other"},
        {"max_context": 100},
        {"load": Load(pages=Pages(1_000, 1_000), queue_full=True)},
        {"load": Load(pages=Pages(1_000, free=3, evictable=3))},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_a_worker_that_would_decline_is_no_destination(changes: dict[str, Any]) -> None:
    assert fitting([96], {"tokenizer": "t"}) == [0]
    assert fitting([96], {"tokenizer": "t"} | changes) == []


def test_requests_share_the_room_and_a_large_one_does_not_block_the_others() -> None:
    ten_pages = {"tokenizer": "t", "load": Load(pages=Pages(1_000, free=4, evictable=6))}
    assert fitting([96, 500, 96, 96, 32], ten_pages, ten_pages) == [0, 2, 4]


def test_a_worker_gets_one_batch_at_a_time() -> None:
    assert fitting([16] * 5, {"tokenizer": "t", "lanes": 3}) == [0, 1, 2]
