"""The overview that `segue --help` prints."""

import re

from typer.testing import CliRunner

from segue_cli.__main__ import app


def test_up_comes_first_and_every_command_is_in_a_group() -> None:
    text = CliRunner().invoke(app, ["--help"]).output
    panels = re.findall(r"╭─ ([\w ]+) ─+╮(.*?)╰", text, re.DOTALL)
    commands = [(title, re.findall(r"^│ (\w+)", body, re.MULTILINE)) for title, body in panels if title != "Options"]
    assert commands == [
        ("Try Segue on this machine", ["up", "chat", "demo"]),
        ("Inspect a cluster", ["top", "dashboard", "decisions"]),
        ("Manage a cluster", ["secrets", "keys", "cache"]),
    ]
