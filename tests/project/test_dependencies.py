"""Each part of Segue declares the packages that it imports, so that none arrives only through another package."""

from __future__ import annotations

import re
import sys
import tomllib
from importlib.metadata import packages_distributions

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import REPO_ROOT

PROJECT = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["project"]
SERVICES = ["router", "worker", "catalog", "ingress"]
EXTRAS = {"libs": SERVICES, "cli": [*SERVICES, "embedded"]} | {f"services/{name}": [name] for name in SERVICES}
IMPORT = re.compile(r"^ *(?:from (?=\S+ import )|import (?=[\w.]+(?: as \w+)?(?:  #.*)?$))(?!segue)(\w+)", re.MULTILINE)
# vLLM has an environment of its own, and only the type checker imports the other two.
EXEMPT = {"vllm", "_typeshed", "typing_extensions", *sys.stdlib_module_names}


def test_every_imported_package_is_declared() -> None:
    providers = packages_distributions()
    for folder, extras in EXTRAS.items():
        lines = PROJECT["dependencies"] + [line for name in extras for line in PROJECT["optional-dependencies"][name]]
        declared = {canonicalize_name(Requirement(line).name) for line in lines}
        imported = {name for path in (REPO_ROOT / folder).rglob("*.py") for name in IMPORT.findall(path.read_text())}
        assert "grpc" in imported
        for name in imported - EXEMPT:
            assert declared & set(map(canonicalize_name, providers.get(name, []))), f"{folder} imports {name}"
