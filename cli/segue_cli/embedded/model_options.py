"""The options of `segue up` that have the form NAME=VALUE, and set a worker setting for the model served as NAME."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from pydantic import ValidationError

from segue_cli.embedded.models import ModelUnavailableError
from segue_ingress.templates.jinja import JinjaTemplate
from segue_worker.settings import WorkerSettings

# The worker setting of each option, and the placeholder of its value.
_OPTIONS = {
    "--alias": ("aliases", "ALIAS"),
    "--chat-template": ("chat_template", "FILE"),
    "--default-chat-template-kwargs": ("default_chat_template_kwargs", "JSON"),
    "--tokenizer": ("tokenizer", "FILE"),
    "--tool-call-parser": ("tool_call_parser", "FORMAT"),
}


def settings_by_model(options: Mapping[str, Sequence[str]], names: Collection[str]) -> dict[str, dict[str, str]]:
    """Return the worker settings of each of the served `names`. They are checked now, before any download.

    Raises:
        ModelUnavailableError: If an argument names no served model, or has an invalid value.
    """
    settings: dict[str, dict[str, str]] = {name: {} for name in names}
    for option, arguments in options.items():
        setting, placeholder = _OPTIONS[option]
        for argument in arguments:
            name, _, value = argument.partition("=")
            if name not in names or not value:
                raise ModelUnavailableError(
                    f"{option} {argument}: expected NAME={placeholder}, where NAME is {' or '.join(names)}"
                )
            if setting == "aliases" and setting in settings[name]:
                value = f"{settings[name][setting]},{value}"
            try:
                WorkerSettings.model_validate({setting: value.split(",") if setting == "aliases" else value})
            except ValidationError as error:
                problem = error.errors()[0]["msg"].removeprefix("Value error, ")
                raise ModelUnavailableError(f"{option} {argument}: {problem}") from None
            if setting == "chat_template":
                _check_chat_template(Path(value))
            settings[name][setting] = value
    return settings


def _check_chat_template(file: Path) -> None:
    """Fail the start for a template that the ingress would refuse, since the cluster would still become ready."""
    try:
        JinjaTemplate(file.read_text(encoding="utf-8"), special_tokens={})
    except (OSError, ValueError) as error:
        raise ModelUnavailableError(f"the chat template {file} is unusable: {error}") from None
