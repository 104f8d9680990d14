"""Aliases select a model on every route, without the ingress loading anything to find it."""

from __future__ import annotations

import asyncio
from itertools import permutations
from pathlib import Path

import pytest

from segue.models.bundle import read_bundle
from segue_ingress.upstream import model_directory
from segue_ingress.upstream.model_names import AliasConflict, ModelNames
from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import running
from tests.services.ingress.support.models import END
from tests.services.ingress.upstream.test_tokenizer_cache import publish

MESSAGES = {"messages": [{"role": "user", "content": "hi"}]}


def test_the_most_specific_claim_wins_in_any_order() -> None:
    claims = {"big": ["claude-*", "small", "same"], "small": ["claude-haiku-*", "same"], "z": ["claude-haiku-1", "*"]}
    expected = {
        "small": "small",
        "same": "big",
        "claude-": "big",
        "claude-opus-5-6[1m]": "big",
        "claude-haiku-10": "small",
        "claude-haiku-1": "z",
        "Claude-opus": "z",
    }
    for order in permutations(claims.items()):
        names = ModelNames(dict(order))
        assert {name: names.resolve(name) for name in expected} == expected
        assert names.exact_aliases() == {"claude-haiku-1": "z", "same": "big"}
        assert names.conflicts == {AliasConflict("small", "big", "small"), AliasConflict("same", "small", "big")}


def test_a_model_without_workers_keeps_only_the_aliases_that_no_other_model_has() -> None:
    names = ModelNames({"v1": ["claude-*", "gpt-*"], "v2": ["claude-*", "v1"]}, without_workers={"v1"})
    assert [names.resolve(name) for name in ("claude-x", "gpt-x", "v1", "gpt")] == ["v2", "v1", "v1", None]


async def test_every_route_accepts_an_alias(folder: Path) -> None:
    routes = {
        "/v1/chat/completions": (MESSAGES, "m"),
        "/v1/completions": ({"prompt": "hi"}, "m"),
        "/v1/responses": ({"input": "hi"}, "m"),
        "/v1/responses/input_tokens": ({"input": "hi"}, None),
        "/v1/messages": (MESSAGES | {"max_tokens": 4}, "claude-opus-5-6"),
        "/v1/messages/count_tokens": (MESSAGES, None),
        "/tokenize": ({"prompt": "hi"}, None),
        "/detokenize": ({"tokens": [50]}, None),
    }
    async with running(folder, generates([50, END])) as harness:
        await publish(harness, m=[read_bundle(folder, aliases=["claude-*"]), read_bundle(folder, aliases=["old"])])
        for path, (body, reported) in routes.items():
            answer = (await harness.http.post(path, json=body | {"model": "claude-opus-5-6"})).raise_for_status().json()
            if reported is not None:  # The routes that only count or convert tokens name no model.
                assert answer["model"] == reported, path
        assert [call.submit.request.model for call in harness.router.calls] == ["m"] * 4

        listed, alias = (await harness.http.get("/v1/models")).json()["data"]
        assert alias == listed | {"id": "old", "display_name": "old"}
        assert (listed["id"], listed["segue"]["aliases"]) == ("m", ["claude-*", "old"])
        assert (await harness.http.get("/v1/models/claude-x")).json() == listed

        # The second turn finds the first in the token cache, although it uses another name.
        hits = harness.metric("token_cache_lookups_total", result="hit")
        reply = (await harness.chat("first", model="old")).json()["choices"][0]["message"]
        await harness.chat(messages=[{"role": "user", "content": "first"}, reply, *MESSAGES["messages"]])
        assert harness.metric("token_cache_lookups_total", result="hit") == hits + 1


async def test_names_resolve_without_a_bundle_or_a_call_to_the_catalog(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    warnings = []
    monkeypatch.setattr(model_directory.log, "warning", lambda _message, **fields: warnings.append(fields))
    async with running(folder, generates([50])) as harness:
        harness.catalog.store_available = False
        await publish(harness, **{name: [read_bundle(folder, aliases=["gpt-*"])] for name in "ba"})
        await publish(harness)
        assert warnings == [{"alias": "gpt-*", "model": "b", "selects": "a"}]
        await harness.catalog.stop()
        known, unknown = await asyncio.gather(harness.chat(model="gpt-6"), harness.chat(model="claude-x"))
        assert (known.status_code, known.json()["error"]["code"]) == (503, "model_unusable")
        assert unknown.status_code == 404 and "`aliases`" in unknown.text
