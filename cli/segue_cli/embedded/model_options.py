"""Parse the options of `segue up` that have the form NAME=VALUE, and apply only to the model that is served as NAME.

Each becomes a setting of that model's workers:

>>> settings_by_model({"--alias": ["small=fast", "small=cheap"]}, names=["small", "large"])
{'small': {'aliases': 'fast,cheap'}, 'large': {}}
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from pydantic import ValidationError

from segue.models.bundle import read_template
from segue.models.errors import ModelFilesError
from segue_cli.embedded.models import ModelUnavailableError
from segue_ingress.templates.validity import check_source
from segue_worker.settings import WorkerSettings


class _Option(NamedTuple):
    """The worker setting that an option sets, and the word that stands for its value in error messages."""

    setting: str
    placeholder: str


_OPTIONS = {
    "--alias": _Option("aliases", "ALIAS"),
    "--chat-template": _Option("chat_template", "FILE"),
    "--default-chat-template-kwargs": _Option("default_chat_template_kwargs", "JSON"),
    "--override-generation-config": _Option("override_generation_config", "JSON"),
    "--tokenizer": _Option("tokenizer", "FILE"),
    "--tool-call-parser": _Option("tool_call_parser", "FORMAT"),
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

            # Repeated aliases add up. For every other option, the last value wins.
            if setting == "aliases" and setting in settings[name]:
                value = f"{settings[name][setting]},{value}"
            _check_setting(setting, value, given_as=f"{option} {argument}")
            settings[name][setting] = value
    return settings


def _check_setting(setting: str, value: str, given_as: str) -> None:
    """Validate a value as a worker would. An error quotes `given_as`, the user's own words."""
    parsed = value.split(",") if setting == "aliases" else value
    try:
        settings = WorkerSettings.model_validate({setting: parsed})
    except ValidationError as error:
        problem = error.errors()[0]["msg"].removeprefix("Value error, ")
        raise ModelUnavailableError(f"{given_as}: {problem}") from None
    if settings.chat_template is not None:
        _check_chat_template(settings.chat_template)


def _check_chat_template(template: Path | str) -> None:
    """Fail the start for a template that the ingress would refuse. The cluster would otherwise report ready."""
    try:
        check_source(read_template(template).decode("utf-8-sig"))
    except (ModelFilesError, ValueError) as error:
        name = template if isinstance(template, Path) else "text"
        raise ModelUnavailableError(f"the chat template {name} is unusable: {error}") from None
