"""Only a definite answer of the server makes a model text-only, and the reason names the remedy."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from segue.image_rules import ImageRule, TextOnly
from segue.service.errors import StartError
from segue_worker.engines.remote.images import probe
from segue_worker.settings import WorkerSettings
from tests.services.worker.engines.remote.images.scripted_vision import RULE, ScriptedVisionServer, refuse
from tests.services.worker.engines.remote.scripted_server import Call, listening
from tests.services.worker.engines.remote.scripted_sglang import ScriptedSglang
from tests.services.worker.engines.remote.test_factory import describe

SMALLER_RULE = replace(RULE, settings={**RULE.settings, "max_pixels": 1 << 20})


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probe, "_RETRY_S", 0.0)


@pytest.fixture
def time_out(monkeypatch: pytest.MonkeyPatch):
    """A fault that lets the timeout of the probe's latest request expire, however fast the machine is."""
    timeouts: list[asyncio.Timeout] = []

    def timeout(seconds: float) -> asyncio.Timeout:
        timeouts.append(asyncio.timeout(seconds))
        return timeouts[-1]

    monkeypatch.setattr(probe, "asyncio", SimpleNamespace(timeout=timeout, sleep=asyncio.sleep))
    return lambda _call: timeouts[-1].reschedule(0)


async def images_of(url: str, **settings: object) -> ImageRule | TextOnly:
    return (await describe(url, **settings)).images


async def reason_of(url: str, **settings: object) -> str:
    images = await images_of(url, **settings)
    assert isinstance(images, TextOnly)
    return images.reason


async def test_the_rule_comes_from_the_models_files(server: ScriptedVisionServer) -> None:
    assert await images_of(server.url) == RULE


@pytest.mark.parametrize("status", [403, 404])
async def test_a_server_without_the_flag_is_text_only(
    server: ScriptedVisionServer, status: int, caplog: pytest.LogCaptureFixture
) -> None:
    server.faults = [partial(refuse, status=status)]
    assert "start vLLM with --enable-scale-out" in await reason_of(server.url)
    assert "start vLLM with --enable-scale-out" in caplog.text


async def test_a_server_that_refuses_images_is_text_only(server: ScriptedVisionServer) -> None:
    server.faults = [partial(refuse, status=400, message="At most 0 image(s) may be provided")]
    reason = await reason_of(server.url)
    assert "At most 0 image(s)" in reason and "--limit-mm-per-prompt" in reason


@pytest.mark.parametrize(
    "kwargs",
    [{"max_pixels": 1 << 20}, {"size": {"longest_edge": 1 << 20}}, {"images_kwargs": {"max_pixels": 1 << 20}}],
)
async def test_a_server_with_other_tokens_is_text_only_until_its_flag_is_repeated(
    server: ScriptedVisionServer, kwargs: dict[str, object]
) -> None:
    server.rule = SMALLER_RULE
    assert "set the worker's mm_processor_kwargs" in await reason_of(server.url)
    assert await images_of(server.url, mm_processor_kwargs=kwargs) == SMALLER_RULE


async def test_sglang_is_text_only(server: ScriptedVisionServer) -> None:
    async with listening(ScriptedSglang(server.tokenizer, server.root)) as sglang:
        assert "serve the model with vLLM and --enable-scale-out" in await reason_of(sglang.url)


@pytest.mark.parametrize(
    ("file", "content", "reason"),
    [
        ("config.json", {"model_type": "qwen3_5_text"}, "it has no vision encoder"),
        ("config.json", {"model_type": "llava", "vision_config": {"depth": 1}}, "no rule for the images of llava"),
        ("config.json", {"model_type": "gemma4", "vision_config": {"depth": 1}}, "KeyError('<|image>')"),
        ("preprocessor_config.json", [], "its processor's files are unusable"),
        ("preprocessor_config.json", {"patch_size": 0}, "ZeroDivisionError"),
    ],
)
async def test_a_model_without_a_rule_is_text_only_and_gets_no_test_image(
    server: ScriptedVisionServer, folder: Path, file: str, content: object, reason: str
) -> None:
    (folder / file).write_text(json.dumps(content))
    assert reason in await reason_of(server.url)
    assert not server.image_calls


async def test_a_test_image_that_exceeds_the_context_is_left_out(server: ScriptedVisionServer) -> None:
    server.max_context = 1_024
    server.rule = SMALLER_RULE  # It differs only for the large image.
    assert await images_of(server.url) == RULE


@pytest.mark.parametrize("earlier_requests", range(5))
async def test_each_probe_is_retried_after_a_timeout(
    server: ScriptedVisionServer, time_out, earlier_requests: int
) -> None:
    server.faults = [*[server.answer] * earlier_requests, time_out, time_out]
    assert await images_of(server.url) == RULE
    assert not server.faults


async def test_a_full_queue_and_passing_faults_are_waited_out(server: ScriptedVisionServer) -> None:
    server.faults = [Call.refuse_as_full, Call.fail, partial(refuse, status=502)]
    assert await images_of(server.url) == RULE


@pytest.mark.parametrize("fault", ["timeout", "proxy", "abort"])
async def test_a_server_that_never_answers_fails_the_start(server: ScriptedVisionServer, time_out, fault: str) -> None:
    faults = {"timeout": time_out, "proxy": partial(refuse, status=502), "abort": partial(Call.finish, reason="abort")}
    server.faults = [faults[fault]] * 3
    with pytest.raises(StartError, match="cannot run a test image"):
        await images_of(server.url)


async def test_lasting_internal_errors_make_only_a_healthy_server_text_only(server: ScriptedVisionServer) -> None:
    def crash(call: Call) -> None:
        server.health = (503, "")
        call.fail()

    server.faults = [Call.fail] * 3
    assert "status 500" in await reason_of(server.url)
    server.faults = [crash] * 3
    with pytest.raises(StartError, match="without --enable-scale-out to serve only text"):
        await images_of(server.url)


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"engine": "vllm", "mm_processor_kwargs": "{}"}, "put --mm-processor-kwargs in vllm_args"),
        ({"engine": "remote", "engine_url": "http://host", "mm_processor_kwargs": "[]"}, "expected a JSON object"),
    ],
)
def test_misplaced_or_malformed_processor_kwargs_are_refused(settings: dict[str, str], problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        WorkerSettings(**settings)
