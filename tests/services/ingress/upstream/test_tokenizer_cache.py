"""Published tokenizers and chat templates are untrusted: a bad one fails only its own model, or only one request."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import httpx2
import pytest

from segue.models.bundle import CHAT_TEMPLATE, Bundle, pack, read_bundle, unpack
from segue.models.errors import ModelFilesError
from segue.models.tokenizer_files import TOKENIZER
from segue_ingress.tokenizing import isolated_tokenizer
from tests.services.ingress.support.fakes import FakeCatalog, generates
from tests.services.ingress.support.harness import Harness, running
from tests.services.ingress.support.models import END, byte_level, write_folder
from tests.support.polling import until

FOREVER = "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}"
PLAIN = "{{ messages[-1].content }}"
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="unsupported here: needs Linux's RLIMIT_DATA")


def changed(folder: Path, files: dict[str, str] | None = None, **tokenizer: object) -> Bundle:
    """Return the folder's bundle with other files, or with other fields in tokenizer.json."""
    original = unpack(read_bundle(folder).data)
    if tokenizer:
        original[TOKENIZER] = json.dumps(json.loads(original[TOKENIZER]) | tokenizer).encode()
    return pack(original | {name: text.encode() for name, text in (files or {}).items()})


def doubling(letter: str) -> dict[str, object]:
    """Return a normalizer that turns one letter into more than any machine can hold."""
    step = {"type": "Replace", "pattern": {"String": letter}, "content": letter * 10_000}
    return {"type": "Sequence", "normalizers": [step] * 4}


async def publish(harness: Harness, **bundles: list[Bundle]) -> None:
    harness.catalog.bundles |= bundles
    calls = harness.catalog.call_count
    await until(lambda: harness.catalog.call_count > calls + 1, "the new list is fetched")


async def test_an_unknown_call_format_is_warned_of_once_and_before_any_request(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def warnings() -> list[str]:
        return [record.levelname for record in caplog.records if "format is unknown" in record.getMessage()]

    unknown = changed(folder, {CHAT_TEMPLATE: "{{ tools }}" + PLAIN})
    async with running(folder) as harness:
        await publish(harness, unknown=[unknown])
        await until(warnings, "the warning is logged")
        harness.ingress.tokenizers._unload(unknown.digest)
        await harness.ingress.api.directory.find("unknown")
        assert harness.ingress.tokenizers.is_loaded(unknown.digest)
    assert warnings() == ["WARNING"]


async def assert_only_bad_is_unusable(harness: Harness, reason: str) -> None:
    response = await harness.chat(model="bad")
    error = response.json()["error"]
    assert (response.status_code, error["code"]) == (503, "model_unusable")
    assert "`bad`" in error["message"] and reason in error["message"]
    assert (await harness.chat()).status_code == 200
    assert [model["id"] for model in (await harness.http.get("/v1/models")).json()["data"]] == ["bad", "m"]
    assert (await harness.http.get("/v1/models/bad")).status_code == 200
    await until(lambda: harness.metric("models_broken") == 1, "the model is counted")
    await until(lambda: not harness.ingress.api.not_ready_reason, "ready")


@pytest.mark.slow
@linux_only
async def test_files_that_cannot_be_loaded_fail_only_their_model(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    good = read_bundle(folder)
    model = json.loads(unpack(good.data)[TOKENIZER])["model"]
    undefined = {"type": "TemplateProcessing", "single": [{"SpecialToken": {"id": "x", "type_id": 0}}], "pair": []}
    cases = [
        (changed(folder, {TOKENIZER: "{"}), "tokenizer.json is not a valid tokenizer"),
        (changed(folder, {CHAT_TEMPLATE: "{% if %}"}), "the chat template is invalid: line 1"),
        (changed(folder, {CHAT_TEMPLATE: "a" * 300_000}), "300000 bytes exceed the limit"),
        (changed(folder, {"tokenization.py": "import os"}), "'tokenization.py' is unknown"),
        (changed(folder, {"segue.json": '{"later": 1}'}), "'later', which this ingress does not know"),
        (changed(folder, post_processor=undefined | {"special_tokens": {}}), "PanicException"),
        (changed(folder, model=model | {"vocab": model["vocab"] | {"far": 1 << 31}}), "has the id 2147483648"),
        (changed(folder, normalizer=doubling("a")), "loading them crashed"),
        (replace(changed(folder, {CHAT_TEMPLATE: "a"}), data=good.data), "does not have the digest"),
        (replace(changed(folder, {CHAT_TEMPLATE: "b"}), data=bytes(65 << 20)), "exceed the limit of 67108864"),
    ]
    async with running(folder, generates([50]), isolated=True) as harness:
        for bundle, reason in cases:
            await publish(harness, bad=[bundle])
            await assert_only_bad_is_unusable(harness, reason)
            assert harness.catalog.fetched.count(bundle.digest) == 1

        monkeypatch.setattr(isolated_tokenizer, "LOAD_CPU_S", 0.5)
        await publish(harness, bad=[changed(folder, {CHAT_TEMPLATE: FOREVER})])
        await assert_only_bad_is_unusable(harness, "needs over 0.5 s")

        await publish(harness, bad=[replace(good, tokenizer="00" * 32)])
        assert "another tokenizer" in (await harness.chat(model="bad")).text
        # While the broken bundle is on only some workers, the model is served with the other one.
        await publish(harness, bad=[cases[0][0], good])
        assert (await harness.chat(model="bad")).status_code == 200


@pytest.mark.slow
@linux_only
@pytest.mark.parametrize("endless", [True, False])
async def test_files_that_misbehave_on_some_input_fail_only_that_request(
    folder: Path, monkeypatch: pytest.MonkeyPatch, endless: bool
) -> None:
    # On a slow machine, a short limit would stop the other steps before they fail by themselves.
    monkeypatch.setattr(isolated_tokenizer, "SMALL_STEP_CPU_S", 0.5 if endless else 30.0)
    endless_traps = {
        "loop": (FOREVER, "needs over 0.5 s"),
        "power": ("{{ (messages|length + 8) ** 999999999 > 0 }}", "needs over 0.5 s"),
    }
    failing_traps = {
        "memory": ("{{ (messages[0].content * 999999999)|length }}", "MemoryError"),
        "escape": ("{{ messages.__class__.__mro__ }}", "unsafe"),
        "Z": ("", "it crashed"),
        "x" * 60: ("", "PanicException"),
    }
    traps = endless_traps if endless else failing_traps
    template = "".join(f"{{% if messages[0].content == '{k}' %}}{v}{{% endif %}}" for k, (v, _) in traps.items())
    backtracking = {"type": "Split", "pattern": {"Regex": "(x+x+)+(?=y)"}, "behavior": "Isolated", "invert": False}
    hostile = changed(folder, {CHAT_TEMPLATE: template + PLAIN}, normalizer=doubling("Z"), pre_tokenizer=backtracking)
    async with running(folder, generates([50]), isolated=True) as harness:
        await publish(harness, bad=[hostile])
        for text, (_, reason) in traps.items():
            # The innocent requests are pipelined behind the guilty one.
            requests = [harness.chat(text, model="bad"), *(harness.chat(model=name) for name in ("bad", "bad", "m"))]
            guilty, *innocent = await asyncio.gather(*requests)
            assert guilty.status_code == 400 and reason in guilty.text, (text, guilty.text)
            assert [response.status_code for response in innocent] == [200] * 3
        assert harness.catalog.fetched.count(hostile.digest) == 1
        await harness.wait_idle()


@pytest.mark.slow
async def test_a_large_step_does_not_delay_a_small_one_and_killed_processes_are_replaced(folder: Path) -> None:
    bundle = changed(folder, {CHAT_TEMPLATE: PLAIN})
    async with running(folder, generates([50]), isolated=True) as harness:
        await publish(harness, m=[bundle])
        cache = harness.ingress.tokenizers
        tokenizer = await cache.get(bundle.digest)
        assert await tokenizer.run(os_pid, small=True) != os.getpid()
        large_step_pid = await tokenizer.run(os_pid, small=False)
        os.kill(large_step_pid, signal.SIGSTOP)
        large = asyncio.create_task(harness.http.post("/tokenize", json={"model": "m", "prompt": "the " * 9_000}))
        assert (await harness.chat()).status_code == 200
        assert not large.done()
        os.kill(large_step_pid, signal.SIGCONT)
        assert (await large).json()["count"] == 1 + 2 * 9_000  # <bos>, and each word with its space.

        processes = cache._loaded[bundle.digest].processes
        os.killpg(processes._process.pid, signal.SIGKILL)
        await until(lambda: processes._small._writer is None, "the loss is noticed")
        assert (await harness.chat()).status_code == 200
        assert harness.catalog.fetched.count(bundle.digest) == 2


@pytest.mark.slow
@pytest.mark.parametrize("frozen", ["step process", "fork server"])
async def test_a_frozen_process_is_replaced(folder: Path, monkeypatch: pytest.MonkeyPatch, frozen: str) -> None:
    async with running(folder, generates([50]), isolated=True) as harness:
        cache = harness.ingress.tokenizers
        ((digest, loaded),) = cache._loaded.items()
        fork_server = loaded.processes._process
        pid = await loaded.tokenizer.run(os_pid, small=False) if frozen == "step process" else fork_server.pid
        os.kill(pid, signal.SIGSTOP)
        with monkeypatch.context() as patched:
            patched.setattr(isolated_tokenizer, "_FROZEN_S", 0.05)
            steps = asyncio.gather(*(loaded.tokenizer.run(os_pid, small=False) for _ in range(6)))
            await until(lambda: loaded.processes.is_lost, "the freeze is noticed")
        assert pid not in await steps and await fork_server.wait() == -signal.SIGKILL
        assert harness.catalog.fetched.count(digest) == 2


class _Pid:
    """A step that returns its process's id. It is unpickled as a built-in, since the child cannot import tests."""

    def __reduce__(self) -> tuple[object, ...]:
        return eval, ("lambda _: __import__('os').getpid()",)


os_pid = _Pid()


async def test_tokenizers_beyond_the_memory_limit_are_unloaded_and_come_back(folder: Path) -> None:
    bundles = {name: [changed(folder, {CHAT_TEMPLATE: name + PLAIN})] for name in "abc"}
    async with running(folder, generates([50]), tokenizer_memory_bytes=2) as harness:  # Each counts as one byte.
        await publish(harness, **bundles)
        held = (await harness.ingress.api.directory.find("a")).tokenizer
        for name in "bcm":
            assert (await harness.chat(model=name)).status_code == 200
            assert harness.ingress.tokenizers.memory_bytes == 2
        assert not harness.ingress.tokenizers.is_loaded(bundles["a"][0].digest)
        assert await held.encode("the") == byte_level().encode("the", add_special_tokens=False).ids


async def test_a_new_ingress_is_not_ready_without_the_bucket(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(_catalog: FakeCatalog, context: Any) -> None:
        await context.abort(grpc.StatusCode.UNAVAILABLE, "object store unavailable")

    monkeypatch.setattr(FakeCatalog, "_require_store", refuse)
    async with running(folder, generates([50])) as harness:
        await until(lambda: harness.metric("models_broken") == 1, "the fetch fails")
        await until(lambda: harness.ingress.api.not_ready_reason == "no tokenizer has been fetched", "not ready")
        monkeypatch.undo()
        await until(lambda: not harness.ingress.api.not_ready_reason, "ready")


async def test_a_model_is_served_once_the_bucket_is_back(folder: Path) -> None:
    async with running(folder, generates([50])) as harness:
        assert (await harness.chat()).status_code == 200
        harness.catalog.store_available = False
        await publish(harness, bad=[changed(folder, {CHAT_TEMPLATE: PLAIN})])
        await assert_only_bad_is_unusable(harness, "object store unavailable")
        harness.catalog.store_available = True
        await until(lambda: harness.metric("models_broken") == 0, "the bundle is fetched again")
        assert (await harness.chat(model="bad")).status_code == 200


async def test_the_ids_of_earlier_turns_do_not_cross_tokenizers(folder: Path, tmp_path: Path) -> None:
    other = read_bundle(write_folder(tmp_path, byte_level((("l", "l"), ("t", "h"), ("th", "e")))))
    reply = byte_level(()).encode("the hall", add_special_tokens=False).ids
    history = [{"role": role, "content": text} for role, text in (("user", "the"), ("assistant", "the hall"))]

    async def respond(**fields: object) -> httpx2.Response:
        return (await harness.http.post("/v1/responses", json={"model": "m", **fields})).raise_for_status()

    async def continue_both_ways() -> list[tuple[str, int]]:
        """Return the tokenizer and the second turn's first word, by the token cache and by the stored response."""
        await harness.chat(messages=[*history, {"role": "user", "content": "x"}])
        await respond(input="y", previous_response_id=first)
        requests = [call.submit.request for call in harness.router.calls[-2:]]
        return [(request.tokenizer, request.tokens[list(request.tokens).index(END) - 1]) for request in requests]

    async with running(folder, generates([*reply, END])) as harness:
        first = (await respond(input="the")).json()["id"]
        assert await continue_both_ways() == [(read_bundle(folder).tokenizer, byte_level().token_to_id("the"))] * 2
        assert harness.metric("token_cache_lookups_total", result="hit") == 2
        await publish(harness, m=[other])
        assert await continue_both_ways() == [(other.tokenizer, byte_level().token_to_id("the") + 1)] * 2


def test_a_worker_refuses_files_beyond_the_limits(tmp_path: Path) -> None:
    os.truncate(write_folder(tmp_path, byte_level()) / TOKENIZER, 65 << 20)
    with pytest.raises(ModelFilesError, match=r"tokenizer\.json: 68157440 bytes exceed"):
        read_bundle(tmp_path)


@pytest.mark.parametrize("template", ["{{ raise_exception('no') }}", "{{ messages[0].content.absent() }}"])
async def test_a_template_that_cannot_render_a_message_is_rejected(folder: Path, template: str) -> None:
    async with running(folder, generates([50])) as harness:
        broken = changed(folder, {CHAT_TEMPLATE: template})
        await publish(harness, bad=[broken])
        await assert_only_bad_is_unusable(harness, "cannot render one user message")
        await publish(harness, bad=[broken, read_bundle(folder)])
        assert (await harness.chat(model="bad")).status_code == 200


async def test_a_model_without_a_template_serves_completions(tmp_path: Path) -> None:
    async with running(write_folder(tmp_path, byte_level(), gemma=False), generates([50])) as harness:
        assert (await harness.http.post("/v1/completions", json={"model": "m", "prompt": "hi"})).status_code == 200
        assert (await harness.chat()).status_code == 400 and not harness.metric("models_broken")
