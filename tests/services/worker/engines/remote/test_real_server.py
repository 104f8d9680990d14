"""On a stock `vllm serve`, a resumed answer follows its grammar as the uninterrupted one does."""

from __future__ import annotations

import json
from contextlib import aclosing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from tokenizers import Tokenizer

from segue.protocol.messages import FinishReason, Sampling
from segue_worker.engines.base import JobEnded, TokensGenerated
from segue_worker.engines.remote import answer, completions, engine
from segue_worker.engines.remote.factory import load_remote_engine
from segue_worker.engines.remote.probes import Prober
from segue_worker.settings import WorkerSettings
from tests.services.worker.engines.driver import Driver, Run, prompt
from tests.support import polling
from tests.support.engines import VLLM_032_V1, VLLM_036, VllmBuild, distinct
from tests.support.random_models import write_random_model
from tests.support.vllm_server import vllm_servers

pytestmark = [pytest.mark.vllm, pytest.mark.slow]

OPEN = 4
CLOSE = 5
LENGTH = 10
SCHEMA = {"type": "array", "items": {"enum": [1, 2, 3]}, "minItems": 2, "maxItems": 2}
CALLS = [
    {"lark_grammar": f"start: (TEXT | <[{OPEN}]> @call <[{CLOSE}]>)*\nTEXT: /(?s:.*)/"},
    {"name": "call", "json_schema": SCHEMA | {"x-guidance": {"whitespace_flexible": False}}},
]


def logprobs(run: Run) -> list[float]:
    return [entry.logprob for event in run.events_of(TokensGenerated) for entry in event.logprobs]


@pytest.mark.parametrize("build", distinct(VLLM_032_V1, VLLM_036), ids=str)
async def test_redraws_repeat_the_servers_own_constrained_answer(
    build: VllmBuild, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = write_random_model(tmp_path / "model")
    monkeypatch.setattr(polling, "TIMEOUT_S", 900.0)
    requests = Mock(wraps=completions.request_body)
    monkeypatch.setattr(answer, "request_body", requests)
    # Only the V2 runner's draws depend on the position alone. The bias makes a random model begin calls.
    draws = {"temperature": 1.0, "seed": 7} if build.runner == "v2" else {}
    sampling = Sampling(grammar=json.dumps({"grammars": CALLS}), logit_bias=((OPEN, 8.0),), logprobs=1, **draws)
    fields = {"sampling": sampling, "stop_token_ids": (1,), "output_start": 20}
    async with vllm_servers(build, folder, 1, sink=print) as (server,):
        settings = WorkerSettings(engine="remote", engine_url=server.url, engine_timeout_s=900)
        async with aclosing(await load_remote_engine(settings)) as remote:
            driver = Driver(remote)
            whole = await driver.generate(prompt(20), LENGTH, **fields)
            assert whole.events[-1].finish_reason is FinishReason.LENGTH and requests.call_count == 1
            opened = whole.tokens.index(OPEN) + 1
            call = whole.tokens[opened : whole.tokens.index(CLOSE)]
            assert len(json.loads(Tokenizer.from_file(str(folder / "tokenizer.json")).decode(call))) == 2
            scored = await driver.generate(prompt(20) + whole.tokens, 1, sampling=Sampling(prompt_logprobs=1))
            expected = list(scored.events_of(TokensGenerated)[0].prompt_logprobs.logprobs)

            with monkeypatch.context() as patch:  # One stream now counts as many, so events carry several tokens.
                patch.setattr(engine, "_MAX_SERVER_EVENTS_PER_STEP", 1 / 4)
                batched = await driver.generate(prompt(20), LENGTH, **fields)
            assert len(batched.events_of(TokensGenerated)) <= 4 and batched.tokens == whole.tokens
            assert logprobs(batched) == pytest.approx(logprobs(whole), abs=1e-3)

            # Without grammars, a forbidden token is replaced by a request of its own.
            for follows_grammars in (True, False):
                monkeypatch.setattr(Prober, "_follows_grammars", AsyncMock(return_value=follows_grammars))
                async with aclosing(await load_remote_engine(settings)) as resuming:
                    requests.reset_mock()
                    rest = await Driver(resuming).generate(
                        prompt(20) + whole.tokens[:opened], LENGTH - opened, **fields
                    )
                assert rest.events[-1] == JobEnded(rest.assignment, FinishReason.LENGTH) and requests.call_count > 1
                assert rest.tokens == whole.tokens[opened:]
                if not follows_grammars:  # The server reports logprobs after a grammar's mask, but before this one.
                    assert logprobs(rest) == pytest.approx(expected[-len(rest.tokens) :], abs=1e-3)

            # A request that begins with the tokenizer's EOS needs a grammar that may end there.
            ending = {"sampling": Sampling(grammar="start: <[10]>"), "stop_token_ids": (1,), "output_start": 20}
            ended = await driver.generate((*prompt(20), 10), LENGTH, **ending)
            assert ended.tokens == (1,) and ended.events[-1].finish_reason is FinishReason.STOP
