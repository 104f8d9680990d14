"""Translate a `vllm serve` command that an operator has pasted into the setting `vllm_args`.

The ingress does the work of vLLM's HTTP server, so that server's flags become worker settings, or are ignored or
refused (`server_flags`). The engine's flags stay in `vllm_args`, for vLLM's own parser. For example:

    vllm serve Qwen/Qwen3-8B       sets the worker's `model`
    --tool-call-parser hermes      sets the worker's `tool_call_parser`
    --port 8000                    is ignored, with a warning
    --api-key KEY                  is refused, and the error names `keys_file`
    --tensor-parallel-size 2       stays
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, get_args

from pydantic import ValidationError

from segue.models.bundle import ToolCallParser
from segue.redaction import redact
from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue_worker.engines.vllm.command_line import Command, Flag, parse_command
from segue_worker.engines.vllm.server_flags import IGNORED, REFUSED, TRANSLATED, resolve_switch
from segue_worker.models.reference import HubModel
from segue_worker.settings import WorkerSettings

log = get_logger(__name__)

# Segue's call format for each of vLLM's parsers. For any other parser, the ingress detects the format from the chat
# template, and warns if it finds none. vLLM's `glm45` is left out, because it reads two of Segue's formats.
CALL_FORMATS: Mapping[str, str] = {
    **{name: name for name in get_args(ToolCallParser) if name != "glm45"},
    "llama4_json": "llama3_json",
    "openai": "harmony",
    "qwen3_json": "hermes",
}
# The ingress finds the markup of these reasoning parsers by the call format or the chat template.
_REASONING_PARSERS = (
    *("deepseek_r1", "deepseek_v3", "deepseek_v4", "deepseek_v41", "gemma4", "glm45", "glm47", "inkling"),
    *("kimi_k2", "ling3", "mimo", "minimax_m2", "mistral", "muse", "muse_glimmer", "musespark", "nano_v3"),
    *("nemotron_v3", "openai_gptoss", "poolside_v1", "qwen3", "qwen4", "step3p5", "step5"),
    *("hy_v3", "hy_v4", "k2_horizon", "minimax_m3", "seed_oss", "plamo3", "cohere_command3", "cohere_command4"),
)
_JSON_FLAGS = ("--default-chat-template-kwargs", "--override-generation-config")
_OPERATOR = re.compile(r"\d?[|&;<>]+\d?")


def adopt_serve_command(settings: WorkerSettings) -> WorkerSettings:
    """Return the settings with only engine arguments in `vllm_args`, and log a warning for each flag that is ignored.

    A worker setting that was given explicitly wins over a flag.

    Raises:
        StartError: If a flag is refused, or would take effect with an invalid value or an unexpanded variable, or the
            command is malformed or names another model.
    """
    command = parse_command(settings.vllm_args)
    given = {name: getattr(settings, name) for name in settings.model_fields_set}
    adopted = _model_setting(command, settings)
    flag_of_setting: dict[str, Flag] = {}  # For error messages.
    engine_words: list[str] = []
    for flag in _join_dotted_flags(command.flags):
        changes = _translate(flag, settings)
        if changes is None:  # The flag is for vLLM's engine.
            _refuse_variable(flag.name, flag.variable)
            engine_words += flag.words
            continue
        for name, value in changes.items():
            is_unset = given.get(name) in (None, "")
            if is_unset or name == "aliases":  # The new aliases include those that were given.
                _refuse_variable(flag.name, flag.variable)
                adopted[name] = value
                flag_of_setting[name] = flag
            elif value is None or name == "served_model_name":
                pass  # The flag chooses nothing, or its name has become an alias.
            elif str(given[name]) != str(value):
                _warn(flag, f"the worker's setting {name} is {given[name]}")
    adopted["vllm_args"] = shlex.join(engine_words)
    try:
        return WorkerSettings(**given | adopted)
    except ValidationError as error:
        found = error.errors()[0]
        problem = found["msg"].removeprefix("Value error, ")
        setting = str(found["loc"][0]) if found["loc"] else ""
        source = flag_of_setting.get(setting, f"the model {redact(command.model or '')}")
        raise StartError(f"--vllm-args has {source}: {problem}", remedy="correct or remove it") from None


def _model_setting(command: Command, settings: WorkerSettings) -> dict[str, Any]:
    """Return the setting for the command's model, or nothing if the worker has its model."""
    model = command.model
    if model is None:
        return {}
    if "model" not in settings.model_fields_set:
        _refuse_variable("the model", command.model_variable)
        return {"model": model}
    if not _is_workers_model(model, settings):
        raise StartError(
            f"--vllm-args has the model {redact(model)}, but the worker's model is {settings.model}",
            remedy="remove the model from the command, or set the worker's to the same one",
        )
    return {}


def _is_workers_model(model: str, settings: WorkerSettings) -> bool:
    """Return whether the worker has this model, perhaps at a revision, or as a copy in a folder or a bucket."""
    pasted_id = _hub_id(model)
    own_id = _hub_id(settings.model)
    if pasted_id and own_id and pasted_id != own_id:
        return False
    return Path(model).name.lower() in f"{settings.model} {settings.model_name}".lower()


def _hub_id(model: str) -> str | None:
    """Return a model's Hub id in lowercase and without its revision, or None for a folder or a bucket."""
    hub_model = HubModel.parse(model)
    return hub_model.repository.lower() if hub_model and not Path(model).is_dir() else None


def _refuse_variable(subject: str, variable: str) -> None:
    """Raise `StartError` if there is a `variable`, which would otherwise be taken letter for letter."""
    if variable.startswith("<"):
        raise StartError(
            f"--vllm-args has the placeholder {variable} in {subject}",
            remedy="replace it, or put the value in single quotes",
        )
    if variable:
        name = re.match(r"\$\{?([\w@*]+)", variable)  # Quote only the name, because a default may be a secret.
        found = f"the variable ${name[1]}" if name else "an expression such as $(...)"
        raise StartError(
            f"--vllm-args has {found} in {subject}, which no shell has expanded", remedy="write out its value"
        )


def _join_dotted_flags(flags: Iterable[Flag]) -> Iterator[Flag]:
    """Rewrite `--flag.a 1 --flag.b=x` as `--flag '{"a": 1, "b": "x"}'`, for the flags that become worker settings.

    The joined flags come last. As in vLLM, they thus replace a JSON object that the same flag has elsewhere.
    """
    objects: dict[str, dict[str, Any]] = {}
    variables: dict[str, str] = {}
    for flag in flags:
        if not flag.key or flag.name not in _JSON_FLAGS:
            yield flag
            continue
        if len(flag.values) != 1 or not flag.key.isidentifier():
            raise StartError(f"--vllm-args has {flag}", remedy=f"give {flag.name} one JSON object instead")
        try:
            value = json.loads(flag.values[0])
        except ValueError:
            value = flag.values[0]
        objects.setdefault(flag.name, {})[flag.key] = value
        variables[flag.name] = variables.get(flag.name) or flag.variable
    for name, content in objects.items():
        yield Flag((name, json.dumps(content)), variables[name])


def _translate(flag: Flag, settings: WorkerSettings) -> dict[str, Any] | None:
    """Translate one flag with its values, and log a warning if it will not have its usual effect.

    Returns:
        The worker settings that replace the flag, an empty dictionary if the flag is dropped, or None if it stays in
        `vllm_args` for vLLM's engine.

    Raises:
        StartError: If the flag is refused, or has the wrong number of values.
    """
    name, is_on = resolve_switch(flag.name)
    match name, *flag.values:
        case "--api-key", "":  # As from `${KEY:-}`.
            return {}
        case _ if name in REFUSED and is_on:
            # Quote only the name, because a value may be a secret.
            raise StartError(f"remove {flag.name} from --vllm-args", remedy=REFUSED[name])
        case [_] if name in REFUSED:
            return {}
        case [_] | [_, _] if name in IGNORED:
            _warn(flag, IGNORED[name])
            return {}
        case ["--no-enable-prefix-caching" | "--disable-prefix-caching"]:
            _warn(flag, "Segue always caches prefixes")
            return {}
        case "--tool-call-parser", parser:
            return {"tool_call_parser": CALL_FORMATS.get(parser)}
        case "--reasoning-parser", parser:
            if parser not in _REASONING_PARSERS:
                _warn(flag, "Segue lacks this parser, so reasoning that is not in <think> tags stays in the content")
            return {}
        case ["--enable-auto-tool-choice"]:
            return {}
        case ["--enable-force-include-usage"]:
            return {"enable_force_include_usage": is_on}
        case "--chat-template" | "--default-chat-template-kwargs" | "--override-generation-config", value:
            return {name.removeprefix("--").replace("-", "_"): value}
        case "--served-model-name", first, *_:
            # The chart quotes each item of a list, so an operator among them would become a name.
            operator = next(filter(_OPERATOR.fullmatch, flag.values), None)
            if operator:
                raise StartError(
                    f"--vllm-args has the shell's operator `{operator}` in {flag.name}",
                    remedy="remove it and the rest of the shell's command",
                )
            aliases = (alias for alias in flag.values if alias != (settings.served_model_name or first))
            return {"served_model_name": first, "aliases": (*settings.aliases, *aliases)}
        case "--generation-config", source if source != "auto":
            _warn(flag, "the model's sampling defaults apply, unless --override-generation-config replaces them")
            return {}
        case ["--trust-remote-code"]:  # The flag stays: only vLLM's parser knows all its spellings.
            _warn(flag, "Segue runs a model's code only from a local folder, and only if vLLM cannot do without it")
        case _ if name in (*TRANSLATED, *IGNORED, *REFUSED):
            remedy = "correct the number of its values, and put any model before the flags"
            raise StartError(f"--vllm-args has {flag.name} with {len(flag.values)} values", remedy=remedy)
    return None


def _warn(flag: Flag, reason: str) -> None:
    log.warning("ignoring a flag in vllm_args", flag=str(flag), reason=reason)
