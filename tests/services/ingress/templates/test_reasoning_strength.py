"""Muse Glimmer's `reasoning_strength` follows the reasoning effort of each API."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import running
from tests.services.ingress.support.real_templates import FAMILIES
from tests.services.ingress.templates.test_families import history, render

MUSE = FAMILIES["muse_glimmer"]
STRENGTHS = {
    "none": "low",
    "minimal": "low",
    "low": "low",
    "medium": "medium",
    "high": "high",
    "xhigh": "xhigh",
    "max": "xhigh",
}
MESSAGES = [{"role": "user", "content": "Go."}]


def strength_in(prompt: str) -> str:
    (strength,) = re.findall(r"Reasoning strength: (\w+)\.", prompt)
    return str(strength)


async def test_every_api_sets_the_strength(tmp_path: Path) -> None:
    async with running(MUSE.write_folder(tmp_path), generates(MUSE.encode(""))) as harness:

        async def strength(path: str, **fields: Any) -> str:
            response = await harness.http.post(path, json={"model": "m", **fields})
            assert response.status_code == 200, response.text
            ids = response.json()["tokens"] if path == "/tokenize" else harness.router.calls[-1].prompt
            return strength_in(MUSE.tokenizer().decode(ids))

        for effort, expected in STRENGTHS.items():
            for path in ("/v1/chat/completions", "/tokenize"):
                assert await strength(path, messages=MESSAGES, reasoning_effort=effort) == expected
            assert await strength("/v1/responses", input="Go.", reasoning={"effort": effort}) == expected
            if effort not in ("none", "minimal"):  # The Messages API lacks these.
                fields = {"messages": MESSAGES, "max_tokens": 9, "output_config": {"effort": effort}}
                assert await strength("/v1/messages", **fields) == expected

        assert await strength("/v1/messages", messages=MESSAGES, max_tokens=9, thinking={"type": "disabled"}) == "low"
        assert await strength("/v1/chat/completions", messages=MESSAGES) == "high"
        both = {"reasoning_effort": "none", "chat_template_kwargs": {"reasoning_strength": "medium"}}
        assert await strength("/v1/chat/completions", messages=MESSAGES, **both) == "medium"


@pytest.mark.parametrize(
    ("defaults", "given", "expected"),
    [
        ({"reasoning_strength": "medium"}, {}, "medium"),
        ({"reasoning_strength": "medium"}, {"enable_thinking": True}, "medium"),
        ({"reasoning_strength": "medium"}, {"enable_thinking": False}, "low"),
        ({"reasoning_strength": "medium"}, {"reasoning_effort": "max"}, "xhigh"),
        ({"reasoning_effort": "medium"}, {}, "medium"),
        ({"reasoning_effort": "medium"}, {"reasoning_strength": "low"}, "low"),
    ],
)
def test_the_request_wins_over_the_operators_default(defaults: Any, given: Any, expected: str) -> None:
    assert strength_in(render(MUSE.model(template_kwargs=defaults), history("user"), template_kwargs=given)) == expected
