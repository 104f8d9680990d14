"""The limit on unanswered offers per worker, and the order in which held requests proceed."""

from __future__ import annotations

import random

import pytest

from segue.controller.protocol import Process
from segue.controller.router.fair_queue import Waiter
from segue.controller.router.offer_windows import OfferWindows

A, B = ("a", 1), ("b", 1)


def waiter(key: str, arrival: int = 0, tenant: str = "t") -> Waiter:
    return Waiter(True, 0, arrival, key, "m", tenant, 1.0)


@pytest.mark.parametrize("seed", range(30))
def test_limit_holds_and_every_held_request_eventually_proceeds(seed: int) -> None:
    rng = random.Random(seed)
    limit = rng.randint(1, 3)
    windows = OfferWindows(limit, 1_000, {})
    sent: dict[str, Process] = {}
    woken: list[str] = []
    done: set[str] = set()

    def place(key: str) -> None:
        """Offer the request to a random worker, or hold it if that worker's window is full."""
        process = rng.choice((A, B))
        if windows.can_offer(key, process):
            windows.release_slot(key)
            windows.sent(process)
            sent[key] = process
        else:
            windows.release_slot(key)
            assert windows.hold(waiter(key, int(key)), process)

    for number in range(60):
        place(str(number))
        for _ in range(rng.randint(0, 2)):
            action = rng.choice(("answer", "plan", "end"))
            if action == "answer" and sent:
                key = rng.choice(sorted(sent))
                windows.answered(sent.pop(key))
                done.add(key)
            elif action == "plan" and woken:
                place(woken.pop(0))
            elif action == "end" and woken:
                windows.discard(key := woken.pop())
                done.add(key)
        while (key := windows.wake_next()) is not None:
            woken.append(key)
        for process in (A, B):
            assert sum(target == process for target in sent.values()) == windows._unanswered[process] <= limit
    while len(done) < 60:
        while woken:
            place(woken.pop(0))
        if sent:
            key, process = sent.popitem()
            windows.answered(process)
            done.add(key)
        while (key := windows.wake_next()) is not None:
            woken.append(key)
        assert sent or woken or len(done) == 60, "a held request can never be woken"
    assert len(windows) == 0


def test_busy_tenant_does_not_starve_another() -> None:
    windows = OfferWindows(1, 100, {})
    windows.sent(A)
    for number in range(20):
        windows.hold(waiter(f"many{number}", number, "greedy"), A)
    windows.hold(waiter("one", 20, "modest"), A)
    order = []
    windows.answered(A)
    while (key := windows.wake_next()) is not None:
        order.append(key)
        windows.release_slot(key)
    assert order.index("one") <= 1 and len(order) == 21


def test_new_request_does_not_overtake_and_overflow_is_refused() -> None:
    windows = OfferWindows(1, 2, {})
    windows.sent(A)
    assert windows.hold(waiter("x", 1), A) and windows.hold(waiter("y", 2), A)
    assert not windows.hold(waiter("z", 3), A)
    windows.answered(A)
    assert windows.wake_next() == "x" and windows.can_offer("x", A) and not windows.can_offer("w", A)
    windows.discard("x")
    assert not windows.can_offer("w", A) and windows.wake_next() == "y"
