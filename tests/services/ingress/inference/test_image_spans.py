"""The fields and routes that show or cut ids handle an image's run, and the model list shows which models take one."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from segue.image_rules import TextOnly
from segue.images import find_image_spans
from segue.models.bundle import read_bundle
from segue.token_ids import TokenIds
from segue_ingress.upstream import tokenizer_cache
from tests.services.ingress.http.test_omissions import CHAT, Json, text
from tests.services.ingress.inference.test_image_intake import RULE, TEMPLATE, Picture, Served, served, shared
from tests.services.ingress.support.harness import running
from tests.services.ingress.support.models import byte_level, write_folder
from tests.services.ingress.upstream.test_tokenizer_cache import publish

__all__ = ["served", "shared"]  # These are fixtures.

PROMPT = "<start_of_turn>user:See<unk>now<end_of_turn><start_of_turn>assistant:"


def question(picture: Picture) -> Json:
    return {"role": "user", "content": [text("See"), picture.part(CHAT), text("now")]}


async def test_a_run_is_reported_as_ids_and_shown_as_the_marker(served: Served) -> None:
    http = served.api.harness.http
    picture = Picture(width=48, height=32)
    message = question(picture)
    fields = {"return_token_ids": True, "return_prompt_text": True, "prompt_logprobs": 1}
    chat = (await served.post(CHAT, message, **fields)).json()
    ids = served.calls[-1].prompt
    assert served.images == [picture.image]
    assert (chat["prompt_token_ids"], chat["prompt_text"], chat["usage"]["prompt_tokens"]) == (ids, PROMPT, len(ids))
    assert all(str(token) in entry for token, entry in zip(ids[1:], chat["prompt_logprobs"][1:], strict=True))

    tokenized = (
        await http.post("/tokenize", json={"model": "m", "messages": [message], "return_token_strs": True})
    ).json()
    assert tokenized["tokens"] == ids and tokenized["token_strs"].count(None) == RULE.tokens(width=48, height=32)
    assert (await http.post("/detokenize", json={"model": "m", "tokens": ids})).json() == {"prompt": PROMPT}
    (run,) = find_image_spans(TokenIds(ids))
    assert (await http.post("/detokenize", json={"model": "m", "tokens": ids[run.start + 1 :]})).status_code == 400


@pytest.mark.slow
async def test_images_pass_through_the_tokenizers_own_process(tmp_path: Path) -> None:
    folder = write_folder(tmp_path, byte_level(), chat_template=TEMPLATE)
    picture = Picture()
    async with running(folder, isolated=True) as harness:
        await publish(harness, sees=[read_bundle(folder, images=RULE)])
        response = await harness.http.post("/tokenize", json={"model": "sees", "messages": [question(picture)]})
    assert [run.image for run in find_image_spans(TokenIds(response.json()["tokens"]))] == [picture.image]


async def test_a_client_cannot_send_the_ids_of_a_run(served: Served) -> None:
    await served.post(CHAT, question(Picture()))
    (call,) = served.calls
    response = await served.api.harness.http.post("/v1/completions", json={"model": "m", "prompt": call.prompt})
    assert response.status_code == 400 and "not below the vocabulary's" in response.text
    assert served.calls == [call]


@pytest.mark.parametrize("side", ["left", "right"])
async def test_truncation_never_cuts_a_run(served: Served, side: str) -> None:
    message = question(Picture())
    await served.post(CHAT, message)
    ids = served.calls[-1].prompt
    (run,) = find_image_spans(TokenIds(ids))
    for cut in (run.start, run.start + 1, run.end - 1, run.end):
        keep = len(ids) - cut if side == "left" else cut
        await served.post(CHAT, message, truncate_prompt_tokens=keep, truncation_side=side)
        if side == "left":
            assert served.calls[-1].prompt == ids[run.start if cut == run.start else run.end :]
        else:
            assert served.calls[-1].prompt == ids[: run.end if cut == run.end else run.start]


async def test_the_model_list_shows_which_models_take_images_even_after_an_eviction(folder: Path) -> None:
    bundles = {
        "sees": [read_bundle(folder, images=RULE)],
        "blind": [read_bundle(folder, images=TextOnly("it has no encoder"))],
    }
    async with running(folder, tokenizer_memory_bytes=1) as harness:
        await publish(harness, **bundles)
        for name in ("sees", "blind", "m"):
            await harness.ingress.api.directory.find(name)
        assert not harness.ingress.tokenizers.is_loaded(bundles["sees"][0].digest)
        models = (await harness.http.get("/v1/models")).json()["data"]
        assert (await harness.http.get("/v1/models/sees")).json() == models[-1]
    assert [(m["architecture"]["input_modalities"], m["segue"]["text_only_reason"]) for m in models] == [
        (["text"], "it has no encoder"),
        (["text"], "its engine takes only text"),
        (["text", "image"], None),
    ]


async def test_the_model_list_waits_only_briefly_for_a_bundle(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(folder) as harness:
        fetch = harness.ingress.tokenizers._fetch
        arrived = asyncio.Event()

        async def delayed(digest: str) -> Any:
            await arrived.wait()
            return await fetch(digest)

        monkeypatch.setattr(harness.ingress.tokenizers, "_fetch", delayed)
        monkeypatch.setattr(tokenizer_cache, "_DESCRIBE_TIMEOUT_S", 0)
        await publish(harness, sees=[read_bundle(folder, images=RULE)])
        assert "architecture" not in (await harness.http.get("/v1/models/sees")).json()

        monkeypatch.setattr(tokenizer_cache, "_DESCRIBE_TIMEOUT_S", 600)
        directory = harness.ingress.api.directory
        asyncio.get_running_loop().call_soon(arrived.set)
        assert await directory.text_only_reasons(directory.list_models()) == ["its engine takes only text", ""]
