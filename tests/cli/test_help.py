"""The help of the commands, and the options that they share."""

import re
from collections.abc import Iterator
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from segue_cli.__main__ import app


def test_up_comes_first_and_every_command_is_in_a_group() -> None:
    text = CliRunner().invoke(app, ["--help"]).output
    panels = re.findall(r"╭─ ([\w ]+) ─+╮(.*?)╰", text, re.DOTALL)
    commands = [(title, re.findall(r"^│ (\w+)", body, re.MULTILINE)) for title, body in panels if title != "Options"]
    assert commands == [
        ("Try Segue on this machine", ["up", "chat", "demo"]),
        ("Inspect a cluster", ["top", "dashboard", "decisions"]),
        ("Manage a cluster", ["secrets", "keys", "models", "cache"]),
    ]


def all_commands(command: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    yield path, command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from all_commands(subcommand, (*path, name))


COMMANDS = dict(all_commands(typer.main.get_command(app)))


@pytest.mark.matrix
@pytest.mark.parametrize("path", COMMANDS, ids=" ".join)
def test_no_flag_seems_to_take_a_value(path: tuple[str, ...]) -> None:
    result = CliRunner().invoke(app, [*path, "--help"])
    assert result.exit_code == 0 and "--help" in result.output
    assert "bool" not in result.output


@pytest.mark.parametrize("path", COMMANDS, ids=" ".join)
def test_nothing_is_cut_off_at_80_columns(path: tuple[str, ...]) -> None:
    text = CliRunner().invoke(app, [*path, "--help"], env={"COLUMNS": "80"}).output
    flags = {flag for parameter in COMMANDS[path].params for flag in parameter.opts if flag.startswith("-")}
    assert flags <= set(re.findall(r"[\w-]+", text))
    assert "…" not in text
    assert not re.search(r"--([\w-]+-)?$", text, re.MULTILINE), "a line ends within a flag's name"
    assert max(map(len, text.splitlines())) <= 80


def test_options_follow_the_last_subcommand_and_every_command_for_a_cluster_takes_a_namespace() -> None:
    for path, command in COMMANDS.items():
        options = {option for parameter in command.params for option in parameter.opts}
        if hasattr(command, "commands"):
            assert options <= {"--version"}, path
        elif path not in (("up",), ("demo",)):
            assert {"-n", "--namespace", "--context"} <= options, path


@pytest.mark.parametrize(
    ("command", "variables", "complaint"),
    [
        ("cache purge OWNER --yes -n segue", {"SEGUE_CATALOG": "other:7000"}, "SEGUE_CATALOG"),
        ("top -n segue --router other:7000", {}, "--router"),
        ("keys create alice -n segue --file keys.toml", {}, "--file"),
        ("models ls --context other", {}, "needs -n"),
        ("models ls -n ''", {}, "empty"),
    ],
)
def test_a_command_refuses_to_guess_its_cluster(command: str, variables: dict[str, str], complaint: str) -> None:
    result = CliRunner().invoke(app, command, env=variables | {"COLUMNS": "200"})
    assert result.exit_code == 2 and complaint in result.stderr
