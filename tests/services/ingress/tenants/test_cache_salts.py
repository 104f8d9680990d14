"""`cache_salt` reaches the routers as a digest from every API, and separates the ingress's own caches."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import patch

import pytest

from segue.continuation import tenancy
from segue_ingress.http.fields import IGNORED_FIELDS_HEADER
from tests.services.ingress.http.test_omissions import APIS, CHAT, COUNTERS, USER, post
from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import SECRET, Harness, running
from tests.services.ingress.support.models import END, byte_level, write_folder

TEMPLATE = (
    "{% for m in messages %}<start_of_turn>{{ m.role }}:{{ m.content }}<end_of_turn>{% endfor %}"
    "{% if add_generation_prompt %}<start_of_turn>assistant:{% endif %}"
)
SALT = tenancy.salt(tenancy.DEFAULT_TENANT, bytes.fromhex(SECRET))


@pytest.fixture(scope="module")
async def harness(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Harness]:
    folder = write_folder(tmp_path_factory.mktemp("salts"), byte_level(), chat_template=TEMPLATE)
    async with running(folder, generates([50, 51, END])) as harness:
        yield harness


@pytest.mark.parametrize("api", [*APIS, "/v1/completions"])
@pytest.mark.parametrize("salt", [None, "a+b/c=", "é" * 1_024], ids=["null", "base64", "longest"])
async def test_every_api_sends_the_salts_digest_beside_the_tenant(harness: Harness, api: str, salt: str | None) -> None:
    fields = {"store": False} if api in APIS else {"prompt": "hi"}
    response = await post(harness, api, cache_salt=salt, **fields)
    assert response.status_code == 200, response.text
    request = harness.router.calls[-1].submit.request
    assert request.tenant_salt == SALT
    assert request.cache_salt == (tenancy.cache_salt_digest(SALT, salt) if salt else "")


@pytest.mark.parametrize("api", [*APIS, *COUNTERS.values()])
@pytest.mark.parametrize(
    ("salt", "reason"), [("", "empty"), ([], "empty"), (7, "string"), ("secret" * 171, "1024")], ids=range(4)
)
async def test_a_bad_salt_is_refused_without_being_repeated(harness: Harness, api: str, salt: Any, reason: str) -> None:
    response = await post(harness, api, cache_salt=salt)
    message = response.json()["error"]["message"]
    assert response.status_code == 400 and "'cache_salt'" in message and reason in message
    assert "secretsecret" not in response.text


@pytest.mark.parametrize("api", COUNTERS.values())
async def test_counting_tokens_caches_the_text_only_for_its_salt(harness: Harness, api: str) -> None:
    cache = harness.ingress.api.token_cache
    is_new = []
    for salt in ("alice", "alice", "bob", None):
        size_before = cache.size_bytes
        response = await post(harness, api, {"role": "user", "content": f"a text for {api}"}, cache_salt=salt)
        assert response.status_code == 200 and IGNORED_FIELDS_HEADER not in response.headers
        is_new.append(cache.size_bytes > size_before)
    assert is_new == [True, False, True, True]


async def test_an_answer_is_spliced_only_under_its_salt(harness: Harness) -> None:
    question = {"role": "user", "content": "a private question"}
    answer = (await post(harness, CHAT, question, cache_salt="alice")).json()["choices"][0]["message"]
    for salt in ("bob", None, "alice"):
        response = await post(harness, "/tokenize", question, answer, USER, cache_salt=salt)
        assert bool(response.json()["spliced_tokens"]) is (salt == "alice")


async def test_a_grammar_is_compiled_once_for_each_salt(harness: Harness) -> None:
    compiler = harness.ingress.api.grammars
    compilations = []
    with patch.object(compiler, "ask", wraps=compiler.ask) as ask:
        for salt in ("alice", "alice", "bob"):
            assert (await post(harness, CHAT, guided_regex=".*", cache_salt=salt)).status_code == 200
            compilations.append(ask.call_count)
    assert compilations == [1, 1, 2]
