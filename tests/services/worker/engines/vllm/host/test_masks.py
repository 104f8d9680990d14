"""Each draft token gets its own mask, and a slow or failed grammar affects only its own job."""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest

from segue.controller.protocol import GenerationRequest, Sampling
from segue_worker.engines.base import InvalidJobError
from segue_worker.engines.grammar import Grammar, load_grammar_tokenizer
from segue_worker.engines.vllm.host import masks
from segue_worker.engines.vllm.host.masks import MAX_DELAY_S, JobMasks
from segue_worker.models.tiny import VOCAB, write_tiny

ALLOWED = np.isin(np.arange(40), (1, 34))
EOS = 1
ANY = set(range(VOCAB))


class ManualGrammar:
    """A grammar whose masks the test supplies."""

    def __init__(self) -> None:
        self.mask = Future()
        self.cpu_s = 0.0

    def advance(self, *tokens: int) -> None:
        self.mask = Future()


@pytest.fixture(scope="module")
def compile_masks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], JobMasks]]:
    write_tiny(folder := tmp_path_factory.mktemp("model"))
    tokenizer = load_grammar_tokenizer(folder, [EOS])

    def compiled(source: str) -> JobMasks:
        request = GenerationRequest("1", "", (2,), 1, 9, sampling=Sampling(grammar=source), stop_token_ids=(EOS,))
        return JobMasks(Grammar(request, tokenizer, VOCAB, threads), (EOS,)).compiled().result()

    with ThreadPoolExecutor(2) as threads:
        yield compiled


def allowed_tokens(job: JobMasks, drafts: Sequence[int] = ()) -> list[set[int]]:
    """Run a step up to its sampling, and return the tokens that each of its rows allows."""
    rows = np.full((1 + len(drafts), VOCAB // 32), 0x55, np.int32)
    job.begin_step(drafts)
    job.fill_rows(rows)
    return [set(np.unpackbits(row, bitorder="little").nonzero()[0].tolist()) for row in rows.view(np.uint8)]


def test_a_job_sits_out_until_its_mask_is_ready() -> None:
    job = JobMasks(grammar := ManualGrammar(), ())
    compiled = job.compiled()
    assert not compiled.done()
    grammar.mask.set_result(ALLOWED)
    assert compiled.result() is job and allowed_tokens(job) == [{1, 34}]
    assert job.accept_tokens("1", [34]) and not job.can_join_step(token_pending=False)
    grammar.mask.set_result(ALLOWED)
    assert job.can_join_step(token_pending=False)


def test_a_job_whose_own_work_delayed_the_batch_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(masks, "time", SimpleNamespace(monotonic=count(0, 0.6 * MAX_DELAY_S).__next__))
    job = JobMasks(grammar := ManualGrammar(), ())
    grammar.mask.set_result(ALLOWED)
    for cpu_s, slow in ((0.0, False), (0.0, False), (9.0, False), (9.0, True)):
        grammar.cpu_s += cpu_s
        allowed_tokens(job)
        assert (job.is_slow, job.can_join_step(token_pending=True)) == (slow, not slow)
    assert job.can_join_step(token_pending=False)


def test_a_failed_grammar_lets_the_step_finish_and_rejects_its_token() -> None:
    job = JobMasks(grammar := ManualGrammar(), ())
    grammar.mask.set_exception(error := InvalidJobError("too complex"))
    assert job.compiled().exception() is error
    assert allowed_tokens(job) == [ANY] and not job.accept_tokens("1", [0])


@pytest.mark.parametrize(
    ("drafts", "expected"),
    [
        ((10, 12, 13), [{10}, {11, 12}, {13}, {EOS, 10}]),
        ((10, 13, 13), [{10}, {11, 12}, ANY, ANY]),
        ((10, -1, -1), [{10}, {11, 12}, ANY, ANY]),
        ((10, 11, 13, EOS), [{10}, {11, 12}, {13}, {EOS, 10}, ANY]),
    ],
)
def test_drafts_are_masked_in_turn_and_not_consumed(compile_masks, drafts: tuple[int, ...], expected: list) -> None:
    job = compile_masks("start: (<[10]> <[11-12]> <[13]>)+")
    assert allowed_tokens(job, drafts) == expected
    assert job.accept_tokens("1", [10, 11]) and allowed_tokens(job) == [{13}]


def test_a_token_that_its_mask_forbids_ends_the_job(compile_masks) -> None:
    job = compile_masks("start: <[10]> <[11]> <[12]>")
    allowed_tokens(job, (10, 12))
    assert not job.accept_tokens("1", [10, 12, 12])


@pytest.mark.parametrize("accepted", [True, False])
def test_a_failure_after_a_draft_matters_only_if_it_is_accepted(compile_masks, accepted: bool) -> None:
    job = compile_masks("start: <[10-11]> <[12]>")
    with patch.object(Grammar, "_mask_after", side_effect=InvalidJobError("too complex")):
        assert allowed_tokens(job, (10,)) == [{10, 11}, ANY]
    if accepted:
        assert not job.accept_tokens("1", [10, 7]) and isinstance(job.error, InvalidJobError)
    else:
        assert job.accept_tokens("1", [11]) and allowed_tokens(job) == [{12}]
