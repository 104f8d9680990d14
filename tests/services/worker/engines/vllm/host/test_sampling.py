"""Sampling parameters apply in vLLM's order on both of its model runners, also after a resume."""

from __future__ import annotations

import itertools
import json
import math
import os
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch
from llguidance import LLMatcher

from segue.protocol.common import FinishReason, Sampling
from segue_worker.engines.base import MIN_LOGPROB
from segue_worker.engines.grammar import load_grammar_tokenizer
from segue_worker.engines.native.runtime.sampling import Sampler
from segue_worker.engines.vllm.factory import host_environment, vllm_arguments
from segue_worker.engines.vllm.host import protocol
from segue_worker.models.tiny import VOCAB
from segue_worker.settings import WorkerSettings
from tests.services.worker.engines.vllm.host.driver import Host, Output, running_host
from tests.support.engines import VLLM_036, VLLM_BLOCK_SIZE, VLLM_BUILDS, vllm_settings
from tests.support.random_models import write_random_model

pytestmark = pytest.mark.vllm

CONTEXT = 2_048
LANES = 4
STEP_TOKENS = 48
EOS = 1
PROMPT = tuple(random.Random(0).choices(range(6, VOCAB), k=STEP_TOKENS + 12))  # Its prefill takes two steps.
PENALIZED = Sampling(repetition_penalty=1.5, presence_penalty=1.0, frequency_penalty=1.5)
Logits = Callable[[Sequence[int]], torch.Tensor]
BUILDS = [pytest.param(build, marks=() if build == VLLM_036 else pytest.mark.slow) for build in VLLM_BUILDS]
job_ids = itertools.count(1)


@dataclass
class Job:
    """A submitted job. Its properties wait until it has ended."""

    host: Host
    id: int

    @property
    def ended(self) -> protocol.Ended:
        return self.host.wait(protocol.Ended, job=self.id)

    @property
    def outputs(self) -> list[Output]:
        assert self.ended
        return self.host.events(Output, job=self.id)

    @property
    def tokens(self) -> tuple[int, ...]:
        assert not self.ended.error
        return tuple(token for output in self.outputs for token in output.tokens)


def submit(host: Host, sampling: Sampling, count: int, earlier: tuple[int, ...] = (), **fields) -> Job:
    """Ask for `count` tokens. With `earlier` output, the job resumes an answer."""
    job = protocol.Submit(next(job_ids), bytes(32), PROMPT + earlier, len(PROMPT), count, sampling)
    host.send(replace(job, **fields))
    host.send(protocol.Release(job.job))
    return Job(host, job.job)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model with sampling defaults and an EOS token, neither of which vLLM may apply."""
    folder = write_random_model(tmp_path_factory.mktemp("model"))
    defaults = {"eos_token_id": EOS, "do_sample": True, "top_k": 1, "repetition_penalty": 2.0, "max_new_tokens": 2}
    (folder / "generation_config.json").write_text(json.dumps(defaults))
    return folder


@pytest.fixture(scope="module")
def logits(folder: Path) -> Logits:
    """Return the `[tokens, vocab]` logits of a sequence according to transformers."""
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    return lambda tokens: model(torch.tensor([tokens])).logits[0].detach()


@pytest.fixture(scope="module", params=BUILDS, ids=str)
def host(request: pytest.FixtureRequest, folder: Path) -> Iterator[Host]:
    limits = {"max_context": CONTEXT, "lanes": LANES, "max_num_batched_tokens": STEP_TOKENS, "kv_cache_bytes": "64MiB"}
    settings = WorkerSettings(**vllm_settings() | limits, threads=1)
    with running_host(request.param.python, host_environment(settings, os.environ)) as host:
        assert isinstance(host.start(folder, " ".join(vllm_arguments(settings))), protocol.Ready), host.ready
        assert f"-{request.param.runner}-" in host.ready.model.variant.text
        yield host


def test_penalties_apply_to_the_biased_logits(host: Host, logits: Logits) -> None:
    bias = {7: 60.0, 8: 58.0, 9: -math.inf, PROMPT[0]: 66.0}
    sampling = replace(PENALIZED, logit_bias=tuple(bias.items()))
    output = submit(host, sampling, count=12).tokens
    resumed = submit(host, sampling, count=5, earlier=output[:7])
    sequence = PROMPT + output
    rows = logits(sequence)
    rows[:, list(bias)] += torch.tensor(list(bias.values()))
    positions = range(len(PROMPT), len(PROMPT) + 12)
    assert output == tuple(Sampler(PENALIZED, sequence[:at], len(PROMPT)).sample(rows[at - 1], at) for at in positions)
    assert resumed.tokens == output[7:]


@pytest.mark.parametrize(
    ("sampling", "expected"),
    [
        (Sampling(temperature=1.0, top_k=2**32 - 1), {10, 11, 12}),
        (Sampling(temperature=1.0, top_k=2), {10, 11}),
        (Sampling(temperature=1.0, min_p=0.7), {10, 11}),
        (Sampling(temperature=1.0, top_p=0.5, min_p=0.7), {10}),  # With top-p first, token 11 would remain too.
        (Sampling(temperature=1.0, top_p=1e-6), {10}),
        (Sampling(temperature=1e-40), {10}),
    ],
)
def test_truncation_keeps_these_tokens(host: Host, logits: Logits, sampling: Sampling, expected: set[int]) -> None:
    raw = logits(PROMPT[:1])[0]
    shares = {10: 0.4, 11: 0.35, 12: 0.25}
    bias = tuple((token, 80 + math.log(share) - float(raw[token])) for token, share in shares.items())
    sampling = replace(sampling, logit_bias=bias)
    jobs = [
        submit(host, sampling, count=1, tokens=PROMPT[:1], output_start=1, choice_index=index) for index in range(12)
    ]
    assert {job.tokens[0] for job in jobs} == expected


def test_each_seed_and_choice_has_its_own_repeatable_stream(host: Host) -> None:
    keys = [(0, 0), (0, 1), (1, 0), (2**32, 0), (2**63, 0), (2**64 - 1, 0)]
    jobs = [submit(host, Sampling(temperature=2.0, seed=seed), count=4, choice_index=choice) for seed, choice in keys]
    assert len({job.tokens for job in jobs}) == len(keys)
    assert submit(host, Sampling(temperature=2.0, seed=2**64 - 1), count=4).tokens == jobs[-1].tokens


def test_resume_and_slices_keep_draws_penalties_and_grammar_together(host: Host, folder: Path) -> None:
    schema = {"type": "array", "items": {"enum": list(range(10))}, "minItems": 9, "maxItems": 9}
    grammar = LLMatcher.grammar_from_json_schema(schema, {"whitespace_flexible": False})
    sampling = replace(PENALIZED, temperature=1.5, top_p=0.98, seed=3, grammar=grammar, min_tokens=12)
    fields = {"stop_token_ids": (EOS,), "choice_index": 2}
    whole = submit(host, sampling, count=40, **fields).tokens
    assert len(json.loads(load_grammar_tokenizer(folder, [EOS]).decode_str(list(whole[:-1])))) == 9
    slices = [submit(host, sampling, count=3, earlier=whole[:cut], **fields) for cut in range(0, len(whole), 3)]
    assert sum((job.tokens for job in slices), ()) == whole
    assert host.wait(protocol.Started, job=slices[-1].id).cached_tokens == 2 * VLLM_BLOCK_SIZE > len(PROMPT)
    uncached = submit(host, sampling, count=31, earlier=whole[:9], root=b"x" * 32, **fields)
    forgetful = submit(
        host, replace(sampling, presence_penalty=0, frequency_penalty=0), count=31, earlier=whole[:9], **fields
    )
    assert uncached.tokens == whole[9:] != forgetful.tokens


def test_only_the_requests_stop_tokens_end_it_and_not_before_min_tokens(host: Host) -> None:
    sampling = Sampling(logit_bias=((EOS, 90.0), (9, 150.0)), min_tokens=3)
    stops = (9, VOCAB + 5)
    whole, resumed = (
        submit(host, sampling, count=9, earlier=earlier, stop_token_ids=stops) for earlier in ((), (EOS, EOS))
    )
    short = submit(host, sampling, count=2, stop_token_ids=stops)
    assert (whole.tokens, resumed.tokens, short.tokens) == ((EOS, EOS, EOS, 9), (EOS, 9), (EOS, EOS))
    assert (whole.ended.finish_reason, short.ended.finish_reason) == (FinishReason.STOP, FinishReason.LENGTH)


def test_min_tokens_yields_to_a_complete_grammar(host: Host) -> None:
    sampling = Sampling(grammar="start: <[10]>{1,3}", logit_bias=((4, 100.0),))
    jobs = [submit(host, replace(sampling, min_tokens=least), count=9, stop_token_ids=(4,)) for least in (0, 2, 9)]
    assert [job.tokens for job in jobs] == [(10, 4), (10, 10, 4), (10, 10, 10, 4)]


def test_a_grammar_allows_a_number_that_vllms_own_llguidance_masks(host: Host, folder: Path) -> None:
    schema = {"type": "integer", "minimum": -310, "maximum": -290, "multipleOf": 15}
    grammar = json.dumps({"grammars": [{"json_schema": schema}]})
    *tokens, last = submit(host, Sampling(grammar=grammar), count=9, stop_token_ids=(EOS,)).tokens
    assert (load_grammar_tokenizer(folder, [EOS]).decode_str(tokens), last) == ("-300", EOS)


def test_logprobs_follow_the_grammars_mask_and_precede_all_other_stages(host: Host, logits: Logits) -> None:
    sampling = replace(PENALIZED, temperature=0.5, top_k=2, logit_bias=((11, 5.0),), grammar="start: <[10-19]>{9}")
    jobs = {
        width: submit(host, replace(sampling, logprobs=width, prompt_logprobs=width), count=3, stop_token_ids=(EOS,))
        for width in (1, 21, 3)
    }
    for width, job in jobs.items():
        sequence = PROMPT + job.tokens
        rows = logits(sequence[:-1])
        rows[len(PROMPT) - 1 :, :10] = rows[len(PROMPT) - 1 :, 20:] = -math.inf
        rows = rows.log_softmax(1).clamp(min=MIN_LOGPROB)
        scores = job.outputs[0].prompt_logprobs
        entries = [output.logprobs[0] for output in job.outputs]
        chosen = [*scores.logprobs, *(entry.logprob for entry in entries)]
        assert chosen == pytest.approx(rows[range(len(rows)), sequence[1:]].tolist(), abs=2e-3)
        ids = torch.tensor(sum((entry.top_ids for entry in entries), scores.top_ids), dtype=torch.int64)
        values = sum((entry.top_logprobs for entry in entries), scores.top_logprobs)
        assert values == pytest.approx(rows.topk(width - 1).values.flatten().tolist(), abs=2e-3)
        assert values == pytest.approx(rows.gather(1, ids.view(len(rows), width - 1)).flatten().tolist(), abs=2e-3)


def test_a_resumed_job_and_a_prompt_of_one_token_have_no_prompt_logprobs(host: Host) -> None:
    sampling = Sampling(prompt_logprobs=2)
    for job in (
        submit(host, sampling, count=1, earlier=(7,)),
        submit(host, sampling, count=1, tokens=(7,), output_start=1),
    ):
        assert [output.prompt_logprobs.logprobs for output in job.outputs] == [()]


@pytest.mark.parametrize(
    ("sampling", "fields", "message"),
    [
        (Sampling(temperature=math.nan), {}, "temperature"),
        (Sampling(temperature=3.0), {}, "temperature"),
        (Sampling(logit_bias=((VOCAB, 1.0),)), {}, "logit_bias"),
        (Sampling(logprobs=VOCAB + 2), {}, "logprobs"),
        (Sampling(min_tokens=1), {"stop_token_ids": tuple(range(129))}, "stop tokens"),
        (Sampling(), {"tokens": (*PROMPT, VOCAB)}, "vocabulary"),
        (Sampling(), {"max_new_tokens": CONTEXT}, "context"),
        (Sampling(), {"output_start": 0}, "output_start"),
        (Sampling(grammar="start: /.*/"), {}, "stop token"),
        (Sampling(grammar="secret"), {"stop_token_ids": (EOS,)}, "grammar"),
        (Sampling(grammar="start: <[10]>+"), {"stop_token_ids": (EOS,), "earlier": (11,)}, "grammar"),
    ],
)
def test_an_invalid_job_is_its_own_error(host: Host, sampling: Sampling, fields: dict, message: str) -> None:
    job = submit(host, sampling, count=2, **fields)
    assert job.ended.invalid and not job.outputs
    assert message in job.ended.error and "secret" not in job.ended.error


def test_a_grammar_that_fails_in_mid_answer_ends_only_its_job(host: Host) -> None:
    other = submit(host, Sampling(), count=8)
    job = submit(host, Sampling(grammar='start: /[01]/ loop\nloop: "a" loop'), count=9, stop_token_ids=(EOS,))
    assert job.ended.invalid and job.outputs
    assert (0,) not in [output.tokens for output in job.outputs], "the failed step's token must be dropped"
    assert len(other.tokens) == 8


def test_a_resumed_job_starts_before_waiting_new_ones(host: Host) -> None:
    running = [submit(host, Sampling(), CONTEXT - len(PROMPT)) for _ in range(LANES)]
    host.wait(protocol.Started, job=running[-1].id)
    new = submit(host, Sampling(), count=1)
    resumed = submit(host, Sampling(), count=1, earlier=(7,))
    for job in running:
        host.send(protocol.Cancel(job.id))
    assert new.tokens and resumed.tokens
    assert [started.job for started in host.events(protocol.Started)[-2:]] == [resumed.id, new.id]
