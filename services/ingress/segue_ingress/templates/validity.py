"""Refuse a text that is no chat template. An error page or a Git LFS pointer is valid Jinja, and renders as itself."""

from __future__ import annotations

from segue_ingress.errors import abbreviate
from segue_ingress.templates.jinja import InvalidTemplateError, JinjaTemplate, TemplateRenderError
from segue_ingress.templates.probes import Probe

PROBE_QUESTION = "probe-question"


def check_shows_question(prompt: str) -> None:
    """Raise `InvalidTemplateError` unless a prompt has the user's message `PROBE_QUESTION`, in either case."""
    if PROBE_QUESTION not in prompt.lower():
        raise InvalidTemplateError(
            f"it leaves out the user's message, and renders a chat as {abbreviate(prompt)!r}; give the model's Jinja "
            "template itself, and not a web page or a Git LFS pointer"
        )


def check_source(source: str) -> None:
    """Raise `InvalidTemplateError` for the faults that show without the model's files."""
    template = JinjaTemplate(source, special_tokens={})
    template.needs_parts = Probe(template, with_tools=False).needs_parts()
    try:
        prompt = template.render([{"role": "user", "content": PROBE_QUESTION}], add_generation_prompt=True)
    except TemplateRenderError:
        return  # It may need the model's special tokens, a variable or a tool.
    check_shows_question(prompt)
