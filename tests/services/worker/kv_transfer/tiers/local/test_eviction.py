"""Tenants share the RAM and SSD tiers: a flood evicts its own objects, and idle data gives way."""

from __future__ import annotations

import os
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue.continuation.keys import ObjectKey
from segue_worker.kv_transfer.tiers.local.eviction import EvictionOrder
from segue_worker.kv_transfer.tiers.local.ram import RamTier
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.tiers.support.memory import new_ram
from tests.services.worker.kv_transfer.tiers.support.samples import FINGERPRINT, GROUP

QUIET, FLOOD, THIRD = range(3)  # Three tenants.
SIZE = 100
SLOTS = 12  # The objects of `SIZE` bytes that a tier can hold.
HALF_LIFE_S = 600.0


def key(tenant: int, number: int) -> ObjectKey:
    return ObjectKey(FINGERPRINT, f"{tenant:032x}", f"{number:064x}", GROUP.name, "00" * 32)


def write(tier: RamTier | SsdTier, tenant: int, numbers: range) -> None:
    for number in numbers:
        if isinstance(tier, SsdTier):
            tier.put(key(tenant, number), [memoryview(bytes(SIZE))], timeout_s=60)
        else:
            with tier.allocate(SIZE, timeout_s=0) as allocation:
                allocation.commit(key(tenant, number), SimpleNamespace(data=allocation.data)).release()


def use(tier: RamTier | SsdTier, stored: ObjectKey) -> None:
    with tier.open(stored) if isinstance(tier, SsdTier) else tier.borrow(stored):
        pass


def held(tier: RamTier | SsdTier) -> dict[int, int]:
    return Counter(int(stored.owner, 16) for stored in tier.objects())


def evict(order: EvictionOrder) -> ObjectKey | None:
    victim = order.choose_victim()
    if victim is not None:
        order.remove(victim)
    return victim


@pytest.fixture(params=["ram", "ssd"])
def tier(request: pytest.FixtureRequest, tmp_path: Path):
    tier = new_ram(SLOTS * SIZE) if request.param == "ram" else SsdTier(tmp_path, cap=SLOTS * SIZE)
    yield tier
    tier.close()


def test_a_flood_evicts_only_its_own_objects_even_if_it_reads_them(tier) -> None:
    write(tier, QUIET, range(3))
    for number in range(3 * SLOTS):
        write(tier, FLOOD, range(number, number + 1))
        for _ in range(5):
            use(tier, key(FLOOD, number))
    assert held(tier) == {QUIET: 3, FLOOD: SLOTS - 3}


def test_a_tenant_has_the_whole_tier_until_others_need_their_shares(tier) -> None:
    write(tier, FLOOD, range(2 * SLOTS))
    assert held(tier) == {FLOOD: SLOTS}
    write(tier, QUIET, range(SLOTS))
    write(tier, THIRD, range(SLOTS))
    # Idle times decide between tenants with equal shares, so a share can be off by one object.
    assert len(held(tier)) == 3 and all(abs(count - SLOTS / 3) <= 1 for count in held(tier).values())


def test_shares_and_idle_times_survive_a_restart(tmp_path: Path) -> None:
    tier = SsdTier(tmp_path, cap=SLOTS * SIZE)
    write(tier, QUIET, range(2))
    write(tier, THIRD, range(2))
    last_week = time.time() - 7 * 86_400
    for stored in tier.objects():
        os.utime(tmp_path / stored.text, (last_week, last_week))
    for number in range(2):
        use(tier, key(QUIET, number))
    write(tier, FLOOD, range(SLOTS - 4))
    tier.close()

    tier = SsdTier(tmp_path, cap=SLOTS * SIZE)
    write(tier, FLOOD, range(SLOTS, 3 * SLOTS))
    assert held(tier) == {QUIET: 2, FLOOD: SLOTS - 2}
    tier.close()


# The size of the idle tenant counts double after each half-life, so after three it equals that of the flood.
@pytest.mark.parametrize(("half_lives", "loser"), [(2.9, FLOOD), (3.1, QUIET)])
def test_an_eighth_of_the_space_is_kept_for_three_half_lives(half_lives: float, loser: int) -> None:
    order = EvictionOrder(lambda size: 1.0, HALF_LIFE_S)
    now = half_lives * HALF_LIFE_S
    order.add(key(QUIET, 0), size=SIZE, used_at=0.0)
    order.add(key(QUIET, 1), size=1, used_at=now)  # A small request must not renew the tenant's other objects.
    order.add(key(FLOOD, 0), size=8 * SIZE, used_at=now)
    assert evict(order) == key(loser, 0)


@given(
    st.lists(st.tuples(st.sampled_from(["use", "protect", "remove", "evict"]), st.integers(0, 2), st.integers(0, 4)))
)
def test_the_victim_is_unprotected_and_belongs_to_the_largest_tenant(steps: list[tuple[str, int, int]]) -> None:
    order = EvictionOrder(lambda size: 1.0, HALF_LIFE_S)
    is_protected: dict[ObjectKey, bool] = {}
    for action, tenant, number in 10 * steps:  # The repetition makes the heaps compact themselves.
        target = key(tenant, number)
        if action == "evict":
            sizes = Counter(stored.owner for stored in is_protected)
            largest = max((sizes[stored.owner] for stored in is_protected if not is_protected[stored]), default=None)
            victim = evict(order)
            assert largest == (victim and sizes[victim.owner])
            assert victim is None or not is_protected.pop(victim)
        elif target not in is_protected:
            order.add(target, size=SIZE, used_at=0.0)
            is_protected[target] = False
        elif action == "remove":
            order.remove(target)
            del is_protected[target]
        else:
            order.protect(target)
            is_protected[target] = action == "protect"
            if action == "use":
                order.unprotect(target, now=0.0)


@pytest.mark.parametrize(
    ("full", "window", "first_victim"),
    [("full-raw-p256-b100", "w128-raw-p256-b1500", "old"), (GROUP.name, "w128-kv1-d256-float32", "window")],
    ids=["sparse", "native"],
)
def test_a_large_sparse_window_lasts_as_long_as_the_chunks_that_need_it(full, window, first_victim) -> None:
    order = EvictionOrder(lambda size: 30 + size / SIZE, HALF_LIFE_S)
    keys = {
        name: ObjectKey(FINGERPRINT, f"{QUIET:032x}", f"{number:064x}", group, "00" * 32)
        for number, (name, group) in enumerate({"old": full, "window": window}.items())
    }
    order.add(keys["old"], size=SIZE, used_at=0.0)
    order.add(keys["window"], size=15 * SIZE, used_at=1.0)
    assert evict(order) == keys[first_victim]
