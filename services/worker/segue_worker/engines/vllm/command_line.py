"""Split a pasted `vllm serve` command into its model and its flags, and replace `--config` with the file's flags.

vLLM has its own Python environment, so neither the worker nor `segue up` can import its parser.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Sequence
from itertools import pairwise, takewhile
from pathlib import Path
from typing import NamedTuple

import yaml

from segue.service.errors import StartError
from segue_worker.engines.vllm.shell_words import Word, split_words, whole_variable

# The programs that start vLLM's server, with or without their folder.
_PROGRAM = re.compile(r"(exec )?(\S*/)?(vllm|python[\d.]*( -u)? -m vllm\.entrypoints\.[\w.]+)( |$)")
_FLAG = re.compile(r"--?[a-zA-Z][^\s=]*(=|$)")  # Neither -1 nor a text that begins with a dash is a flag.

SWITCHES_WITHOUT_NEGATION = (
    "--aggregate-engine-logging",
    "--data-parallel-multi-port-external-lb",
    "--disable-log-stats",
)
"""The engine's switches that have no form with `--no-`. They are off by default."""


class Flag(NamedTuple):
    """A flag as the operator has written it, with its values."""

    words: tuple[str, ...]
    variable: str = ""  # The first of the shell's variables in its values, which nothing has expanded.

    @property
    def name(self) -> str:
        """The name with dashes, such as `--hf-overrides` for `--hf_overrides.a=1`."""
        return re.split("[=.]", self.words[0])[0].replace("_", "-")

    @property
    def key(self) -> str:
        """The path after the name, such as `a.b` for `--hf-overrides.a.b=1`. Most flags have none."""
        return self.words[0].partition("=")[0].partition(".")[2]

    @property
    def values(self) -> tuple[str, ...]:
        _, equals, attached = self.words[0].partition("=")
        return (attached, *self.words[1:]) if equals else self.words[1:]

    def __str__(self) -> str:
        return shlex.join(self.words)


class Command(NamedTuple):
    """A command's model, if it names one, and its other flags. A later flag overrides an earlier one."""

    model: str | None
    flags: list[Flag]
    model_variable: str = ""  # As `Flag.variable`.


def parse_command(text: str) -> Command:
    """Parse a whole command, or only its arguments. As in vLLM, those override the keys of a `--config` file.

    >>> command = parse_command("python3 -m vllm.entrypoints.openai.api_server --model a/b --max_model_len=-1")
    >>> command.model, [(flag.name, flag.values) for flag in command.flags]
    ('a/b', [('--max-model-len', ('-1',))])

    Raises:
        StartError: If the command sets a variable, lacks its model, has a stray word or operator, or its file is
            unusable.
        ValueError: If a quotation is not closed.
    """
    all_words = split_words(text)
    words = _without_program(all_words)
    positional = list(takewhile(lambda word: not _FLAG.match(word.text), words))
    if len(positional) > 1:
        raise StartError(
            f"--vllm-args begins with {shlex.join(_texts(positional))}",
            remedy="begin with `vllm serve MODEL`, the model or a flag",
        )

    given = _split_flags(words[len(positional) :])
    files = [Path(_single_value(flag)) for flag in given if flag.name == "--config"]
    if len(files) > 1:
        raise StartError("--vllm-args has --config more than once", remedy="merge the files")
    flags = _read_config(files[0]) if files else []
    flags += [flag for flag in given if flag.name != "--config"]

    models = [(_single_value(flag), flag.variable) for flag in flags if flag.name == "--model"]
    models += [(word.text, word.variable) for word in positional]
    if not models and _PROGRAM.match(" ".join(_texts(all_words))):
        # Only vLLM knows which of its flags take a value, so a model among them cannot be told from one.
        raise StartError("--vllm-args has a command without a model", remedy="put any model before the flags")
    model, model_variable = models[-1] if models else (None, "")
    return Command(model, [flag for flag in flags if flag.name != "--model"], model_variable)


def _without_program(words: Sequence[Word]) -> Sequence[Word]:
    """Remove a leading `vllm serve`, `serve` or `python -m vllm.entrypoints.openai.api_server`."""
    leading = takewhile(lambda text: not text.startswith("-"), _texts(words))
    variables = [text.partition("=")[0] for text in leading if re.match(r"\w+=", text)]
    if variables:
        # Quote only the names, because a value may be a secret.
        raise StartError(f"--vllm-args sets {', '.join(variables)}", remedy="use the worker's environment for that")
    program = _PROGRAM.match(" ".join(_texts(words)))
    rest = words[len(program[0].split()) :] if program else words
    return rest[1:] if rest and rest[0].text == "serve" else rest


def _split_flags(words: Sequence[Word]) -> list[Flag]:
    starts = [index for index, word in enumerate(words) if _FLAG.match(word.text)]
    groups = [words[start:end] for start, end in pairwise([*starts, len(words)])]
    return [Flag(_texts(group), next((word.variable for word in group if word.variable), "")) for group in groups]


def _texts(words: Sequence[Word]) -> tuple[str, ...]:
    return tuple(word.text for word in words)


def _single_value(flag: Flag) -> str:
    if len(flag.values) != 1 or not flag.values[0]:
        raise StartError(f"--vllm-args has {flag}", remedy=f"give {flag.name} exactly one value")
    return flag.values[0]


def _read_config(path: Path) -> list[Flag]:
    """Return the flags that the keys of a YAML file stand for. Errors quote no value, which might be a secret."""
    subject = f"the --config file {path} in --vllm-args"
    try:
        content = yaml.safe_load(path.read_bytes())
    except OSError as error:
        remedy = "give a file that the worker can read"
        raise StartError(f"{subject} cannot be read ({error.strerror})", remedy=remedy) from None
    except (yaml.YAMLError, ValueError) as error:  # An impossible date raises ValueError.
        mark = getattr(error, "problem_mark", None)
        remedy = f"correct line {mark.line + 1}" if mark else "correct it"
        raise StartError(f"{subject} is not valid YAML", remedy=remedy) from None
    if not isinstance(content, dict):
        raise StartError(f"{subject} has no keys", remedy="write each flag as a line such as `max-model-len: 8192`")

    flags = [flag for key, value in content.items() if (flag := _flag_of_key(str(key), value))]
    if any(flag.name == "--config" for flag in flags):
        raise StartError(f"{subject} names another one", remedy="merge the files")
    return flags


def _flag_of_key(key: str, value: object) -> Flag | None:
    """Return the flag for one key of a `--config` file, or None if the key keeps its default."""
    bare = Flag((f"--{key}",))
    match value:
        case None | []:
            return None
        case bool() if not bare.key:
            if value:
                return bare
            has_negation = bare.name not in SWITCHES_WITHOUT_NEGATION and not bare.name.startswith("--no-")
            return Flag((f"--no-{key}",)) if has_negation else None
        case list():
            return _flag_with_values(bare, [str(item) for item in value])
        case bool() | dict():
            return Flag((*bare.words, json.dumps(value, default=str)))
        case _:
            return _flag_with_values(bare, [str(value)])


def _flag_with_values(bare: Flag, values: Sequence[str]) -> Flag:
    return Flag((*bare.words, *values), next(filter(None, map(whole_variable, values)), ""))
