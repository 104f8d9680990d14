"""A text that shows no user message is refused as a chat template, and every real template loads."""

from __future__ import annotations

import pytest

from segue_ingress.templates.jinja import InvalidTemplateError
from segue_ingress.templates.model_files import BundleError
from segue_ingress.templates.validity import check_source
from tests.services.ingress.support.real_templates import TRL_TEMPLATES, Family
from tests.services.ingress.support.tool_templates import tool_model

NO_TEMPLATES = {
    "error": "404: Not Found",
    "web page": "<!doctype html>\n<html><body>Hello</body></html>\n",
    "Git LFS pointer": "version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 2507\n",
    "misspelt field": "{% for message in messages %}<{{ message.role }}>{{ message.text }}{% endfor %}",
    "only with tools": "Hello{% if tools %}{{ messages }}{{ tools }}{% endif %}",
}


@pytest.mark.parametrize("name", NO_TEMPLATES)
def test_a_text_that_shows_no_user_message_is_refused(name: str) -> None:
    with pytest.raises(BundleError, match=r"leaves out the user's message, and renders a chat as '.+; give the"):
        tool_model(NO_TEMPLATES[name])
    with pytest.raises(InvalidTemplateError, match="leaves out the user's message"):
        check_source(NO_TEMPLATES[name])


@pytest.mark.parametrize(
    "source",
    [
        "{{ messages[-1].content | upper }}",
        "{{ bos_token + messages[0].content }}",
        "{% for part in messages[0].content %}{{ part.text }}{% endfor %}.",
    ],
)
def test_an_unusual_template_loads(source: str) -> None:
    check_source(source)
    assert tool_model(source).template is not None


@pytest.mark.matrix
@pytest.mark.parametrize("name", sorted(file.stem for file in TRL_TEMPLATES.glob("*.jinja")))
def test_every_real_template_loads(name: str) -> None:
    family = Family(name, "hermes", "<|im_end|>")
    check_source(family.source)
    assert family.model().template is not None
