"""Translate a `vllm serve` command that an operator has pasted into the setting `vllm_args`.

The ingress does the work of vLLM's HTTP server, so that server's flags become worker settings or are ignored. The
engine's flags stay in `vllm_args`, for vLLM's own parser. For example:

    vllm serve Qwen/Qwen3-8B       sets the worker's `model`
    --tool-call-parser hermes      sets the worker's `tool_call_parser`
    --port 8000                    is ignored, with a warning
    --tensor-parallel-size 2       stays
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any, get_args

from pydantic import ValidationError

from segue.models.bundle import ToolCallParser
from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue_worker.settings import WorkerSettings

log = get_logger(__name__)

# Segue's call format for each of vLLM's parsers. For any other parser, the ingress detects the format from the chat
# template, and warns if it finds none. vLLM's `glm45` is left out, because it reads two of Segue's formats.
_CALL_FORMATS: Mapping[str, str] = {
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
)
_JSON_FLAGS = ("--default-chat-template-kwargs", "--override-generation-config")
# Flags that restrict access, such as --api-key, are not among these. Ignoring one would leave the API open.
_IGNORED: Mapping[str, tuple[str, ...]] = {
    "Segue always caches prefixes": ("--no-enable-prefix-caching",),
    "the ingress serves the API, and has its own settings": (
        *("--host", "--port", "--api-server-count", "--chat-template-content-format", "--disable-log-requests"),
        *("--disable-uvicorn-access-log", "--uvicorn-log-level", "--enable-prompt-tokens-details"),
    ),
    "the ingress parses answers, and runs no plugins": (
        *("--reasoning-config", "--reasoning-parser-plugin", "--tool-parser-plugin"),
    ),
}


def adopt_serve_command(settings: WorkerSettings) -> WorkerSettings:
    """Return the settings with only engine arguments in `vllm_args`, and log a warning for each flag that is ignored.

    A worker setting that was given explicitly wins over a flag.

    Raises:
        StartError: If a flag has an invalid value, or the command names another model or sets a variable.
    """
    # A backslash that continues a line leaves the line break in a word, or a space if YAML has folded the lines.
    words = [word.strip() for word in shlex.split(settings.vllm_args) if not word.isspace()]
    command = list(takewhile(lambda word: not word.startswith("-"), words))

    given = {name: getattr(settings, name) for name in settings.model_fields_set}
    adopted = _model_of(command, settings)
    flag_of_setting: dict[str, Sequence[str]] = {}  # For error messages.
    engine_flags: list[str] = []
    for flag in _join_dotted_flags(_split_flags(words[len(command) :])):
        changes = _translate(flag, settings)
        if changes is None:  # The flag is for vLLM's engine.
            engine_flags += flag
            continue
        for name, value in changes.items():
            if name == "aliases" or not given.get(name):  # The new aliases include those that were given.
                adopted[name] = value
                flag_of_setting[name] = flag
            elif str(given[name]) != value and name != "served_model_name":  # Another name has become an alias.
                _warn(flag, f"the worker's setting {name} is {given[name]}")
    adopted["vllm_args"] = shlex.join(engine_flags)
    try:
        return WorkerSettings(**given | adopted)
    except ValidationError as error:
        found = error.errors()[0]
        problem = found["msg"].removeprefix("Value error, ")
        setting = str(found["loc"][0]) if found["loc"] else ""
        source = shlex.join(flag_of_setting.get(setting, command))
        raise StartError(f"--vllm-args has {source}: {problem}", remedy="correct or remove it") from None


def _model_of(command: Sequence[str], settings: WorkerSettings) -> dict[str, Any]:
    """Return the setting for the model in a leading `vllm serve MODEL`, or nothing if the worker has its model."""
    variables = [word.partition("=")[0] for word in command if re.match(r"\w+=", word)]
    if variables:
        # Quote only the names, because a value may be a secret.
        raise StartError(f"--vllm-args sets {', '.join(variables)}", remedy="use the worker's environment for that")
    named = [word for word in command if word not in ("vllm", "serve")]
    if len(named) == 1 and "model" not in settings.model_fields_set:
        return {"model": named[0]}
    # The settings may add a revision, or name a copy in a folder or a bucket.
    configured = f"{settings.model} {settings.model_name}".lower()
    if any(Path(name).name.lower() not in configured for name in named):
        raise StartError(
            f"--vllm-args begins with {shlex.join(command)}, but the worker's model is {settings.model}",
            remedy="give only the flags, or set the model to the same one",
        )
    return {}


def _split_flags(words: Sequence[str]) -> Iterator[Sequence[str]]:
    """Yield each flag together with its values."""
    starts = [index for index, word in enumerate(words) if re.match(r"-[^\d.]", word)]  # -1 is a value.
    return (words[start:end] for start, end in zip(starts, [*starts[1:], len(words)], strict=False))


def _join_dotted_flags(flags: Iterable[Sequence[str]]) -> Iterator[Sequence[str]]:
    """Rewrite `--flag.a 1 --flag.b=x` as `--flag '{"a": 1, "b": "x"}'`, for the flags that become worker settings.

    The joined flags come last. As in vLLM, they thus replace a JSON object that the same flag has elsewhere.
    """
    objects: dict[str, dict[str, Any]] = {}
    for flag in flags:
        path, equals, attached = flag[0].partition("=")
        name, _, key = path.partition(".")
        name = name.replace("_", "-")
        if not key or name not in _JSON_FLAGS:
            yield flag
            continue
        values = [attached, *flag[1:]] if equals else flag[1:]
        if len(values) != 1 or not key.isidentifier():
            raise StartError(f"--vllm-args has {shlex.join(flag)}", remedy=f"give {name} one JSON object instead")
        try:
            value = json.loads(values[0])
        except ValueError:
            value = values[0]
        objects.setdefault(name, {})[key] = value
    for name, content in objects.items():
        yield name, json.dumps(content)


def _translate(flag: Sequence[str], settings: WorkerSettings) -> dict[str, Any] | None:
    """Translate one flag with its values, and log a warning if it will not have its usual effect.

    Returns:
        The worker settings that replace the flag, an empty dictionary if the flag is dropped, or None if it stays in
        `vllm_args` for vLLM's engine.
    """
    name, equals, attached = flag[0].partition("=")
    name = name.replace("_", "-")
    values = [attached, *flag[1:]] if equals else flag[1:]
    for reason, names in _IGNORED.items():
        if name in names:
            _warn(flag, reason)
            return {}
    match name, *values:
        case "--tool-call-parser", parser:
            return {"tool_call_parser": _CALL_FORMATS[parser]} if parser in _CALL_FORMATS else {}
        case "--reasoning-parser", parser:
            if parser not in _REASONING_PARSERS:
                _warn(flag, "Segue lacks this parser, so reasoning that is not in <think> tags stays in the content")
            return {}
        case ["--enable-auto-tool-choice"]:
            return {}
        case "--chat-template" | "--default-chat-template-kwargs" | "--override-generation-config", value:
            return {name.removeprefix("--").replace("-", "_"): value}
        case "--served-model-name", first, *_:
            aliases = (alias for alias in values if alias != (settings.served_model_name or first))
            return {"served_model_name": first, "aliases": (*settings.aliases, *aliases)}
        case "--generation-config", "vllm":
            _warn(flag, "the model's sampling defaults apply, unless --override-generation-config sets them to null")
            return {}
        case ["--trust-remote-code"]:  # The flag stays: only vLLM's parser knows all its spellings.
            _warn(flag, "Segue runs a model's code only from a local folder, and only if vLLM cannot do without it")
    return None


def _warn(flag: Sequence[str], reason: str) -> None:
    log.warning("ignoring a flag in vllm_args", flag=shlex.join(flag), reason=reason)
