"""Choosing and reserving a writer for replacement."""

import pytest

from segue_router.tunnel_pool.core.model import PoolBugError
from segue_router.tunnel_pool.core.policy import PoolPolicy
from segue_router.tunnel_pool.core.replacement import ReplacementPhase, Replacements, Rotation
from tests.services.router.tunnel_pool.support.simulation import endpoint, record

POLICY = PoolPolicy()


def test_a_reservation_restores_open_unless_committed() -> None:
    replacements = Replacements()
    replacements.prepare(victim=1, new_writer=10)
    with pytest.raises(PoolBugError):
        replacements.prepare(victim=1, new_writer=11)
    with pytest.raises(ZeroDivisionError), replacements.cancel_on_exit(10):
        raise ZeroDivisionError
    assert replacements.phase(1) is ReplacementPhase.OPEN
    assert replacements.retire_victim(10) is None
    replacements.prepare(victim=1, new_writer=12)
    with replacements.cancel_on_exit(12):
        assert replacements.retire_victim(12) == 1
    assert replacements.phase(1) is ReplacementPhase.RETIRING
    with pytest.raises(PoolBugError):
        replacements.prepare(victim=1, new_writer=13)
    replacements.writer_removed(1)
    replacements.check()
    assert not replacements.phases()


def test_rotation_chooses_the_oldest_idle_writer() -> None:
    policy = POLICY.updated(shadow_writers=1)
    rotation = Rotation()
    key = endpoint(0).key
    writers = [record(1, opened_at=0.0, open_routes=1), record(2, opened_at=1.0), record(3, opened_at=2.0)]
    assert rotation.choose_victim(policy, key, writers, sole=True, now=0.0) is None
    chosen = rotation.choose_victim(policy, key, writers, sole=True, now=900.0)
    assert chosen is writers[1]
    assert rotation.choose_victim(policy, key, writers, sole=False, now=1800.0) is None
