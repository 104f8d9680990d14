"""A slow or failed grammar affects only its own job."""

from concurrent.futures import Future
from types import SimpleNamespace

import numpy as np
import pytest

from segue_worker.engines.base import InvalidJobError
from segue_worker.engines.vllm.host import masks
from segue_worker.engines.vllm.host.masks import MAX_DELAY_S, JobMasks

ALLOWED = np.isin(np.arange(40), (1, 34))


class ManualGrammar:
    """A grammar whose masks the test supplies."""

    def __init__(self) -> None:
        self.mask = Future()

    def advance(self, token: int) -> None:
        self.mask = Future()


def filled_row(job: JobMasks) -> list[int]:
    bitmask = np.full((2, 2), -1, np.int32)
    job.fill_bitmask(bitmask, 1)
    assert bitmask[0].tolist() == [-1, -1]
    return bitmask[1].tolist()


def test_a_job_sits_out_until_its_mask_is_ready() -> None:
    job = JobMasks(grammar := ManualGrammar(), ())
    compiled = job.compiled()
    assert not compiled.done()
    grammar.mask.set_result(ALLOWED)
    assert compiled.result() is job and filled_row(job) == [0b10, 0b100]
    assert job.accept_tokens("1", [34]) and not job.can_join_step(token_pending=False)
    grammar.mask.set_result(ALLOWED)
    assert job.can_join_step(token_pending=False)


def test_a_job_that_delayed_the_batch_is_no_longer_scheduled_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    times = iter([0, 0.6 * MAX_DELAY_S] * 2 + [0])
    monkeypatch.setattr(masks, "time", SimpleNamespace(monotonic=lambda: next(times)))
    job = JobMasks(grammar := ManualGrammar(), ())
    grammar.mask.set_result(ALLOWED)
    for scheduled_ahead in (True, False):
        filled_row(job)
        assert job.can_join_step(token_pending=True) == scheduled_ahead
    assert job.can_join_step(token_pending=False)


def test_a_failed_grammar_lets_the_step_finish_and_rejects_its_token() -> None:
    job = JobMasks(grammar := ManualGrammar(), ())
    grammar.mask.set_exception(error := InvalidJobError("too complex"))
    assert job.compiled().exception() is error
    assert filled_row(job) == [1, 0] and not job.accept_tokens("1", [0])
