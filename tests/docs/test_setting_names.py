"""The settings that the documentation mentions exist, and the documentation mentions every setting."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from k8s.schema import SETTINGS
from segue.service.settings import SERVICES, ServiceSettings, table_keys
from segue_cli.__main__ import app
from tests.support.paths import REPO_ROOT
from tests.support.settings import known_variables

DOCS = REPO_ROOT / "docs"
PAGES = [REPO_ROOT / "README.md", *sorted(DOCS.glob("*.md"))]


def cli_variables(command: Any) -> set[str]:
    """Return the environment variables that a command and its subcommands read."""
    own = {parameter.envvar for parameter in command.params if parameter.envvar}
    return own.union(*map(cli_variables, getattr(command, "commands", {}).values()))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_variables_are_settings(page: Path) -> None:
    named = set(re.findall(r"\bSEGUE_[A-Z0-9_]*[A-Z0-9]\b", page.read_text()))
    assert named <= known_variables(*SERVICES) | cli_variables(get_command(app))


def test_tuned_settings_exist() -> None:
    known = {service.capitalize(): set(SETTINGS[service].model_fields) for service in SERVICES}
    known["All services"] = set(ServiceSettings.model_fields)
    known["Tunnel pool"] = set(table_keys(SETTINGS["router"].model_fields["pool"]))
    seen = set()
    for section in (DOCS / "tune.md").read_text().split("\n## ")[1:]:
        title = section.partition("\n")[0]
        for row in re.findall(r"^\| (`[^|]+) \|", section, re.MULTILINE):
            names = re.findall(r"`(\w+)`", row)
            assert set(names) <= known[title], f"{title}: {row}"
            seen.add(title)
    assert seen == set(known)


def test_a_page_explains_every_setting() -> None:
    reference = DOCS / "settings.md"
    pages = {REPO_ROOT / "SECURITY.md", *DOCS.glob("*.md"), *(DOCS / "api").glob("*.md")} - {reference}
    text = "".join(page.read_text() for page in pages)
    unexplained = [
        name
        for name in re.findall(r"^\| `(\w+)`", reference.read_text(), re.MULTILINE)
        if not re.search(rf"`(pool\.)?{name}\b|{ServiceSettings.flag(name)}\b|SEGUE_(\w+_)?{name.upper()}\b", text)
    ]
    assert unexplained == []
