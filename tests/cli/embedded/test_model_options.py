"""The options of `segue up` that concern one model."""

from __future__ import annotations

from pathlib import Path

import pytest

from segue_cli.embedded.model_options import settings_by_model
from segue_cli.embedded.models import ModelUnavailableError


def test_each_model_gets_its_own_settings() -> None:
    options = {"--alias": ["a=x*", "a=y", "o/b=z"], "--tokenizer": [f"a={__file__}"], "--tool-call-parser": ["a=glm47"]}
    assert settings_by_model(options, ["a", "o/b", "c"]) == {
        "a": {"aliases": "x*,y", "tokenizer": __file__, "tool_call_parser": "glm47"},
        "o/b": {"aliases": "z"},
        "c": {},
    }


@pytest.mark.parametrize(
    ("option", "argument", "message"),
    [
        ("--alias", "b=x", "expected NAME=ALIAS, where NAME is a"),
        ("--alias", "a=*-mini", "only at the end"),
        ("--default-chat-template-kwargs", "a=[1]", "expected a JSON object"),
        ("--default-chat-template-kwargs", 'a={"x": NaN}', "expected a JSON object"),
        ("--default-chat-template-kwargs", 'a={"tools": []}', "tools is set by the server; remove it"),
        ("--default-chat-template-kwargs", 'a={"thinking": "false"}', "give true or false"),
        ("--default-chat-template-kwargs", 'a={"reasoning_effort": "hgih"}', "give one of none, minimal"),
        ("--override-generation-config", 'a={"max_tokens": 9}', "max_tokens would have no effect"),
        ("--tokenizer", "a=missing.json", "does not point to a file"),
        ("--tool-call-parser", "a=qwen", "'qwen3_coder'"),
    ],
)
def test_a_wrong_argument_is_explained(option: str, argument: str, message: str) -> None:
    with pytest.raises(ModelUnavailableError, match=f"^{option} .*{message}"):
        settings_by_model({option: [argument]}, ["a"])


def test_a_file_that_shows_no_user_message_is_no_chat_template(tmp_path: Path) -> None:
    file = tmp_path / "chat.jinja"
    file.write_text("404: Not Found")
    with pytest.raises(ModelUnavailableError, match=r"chat\.jinja is unusable: it leaves out the user's message"):
        settings_by_model({"--chat-template": [f"a={file}"]}, ["a"])
