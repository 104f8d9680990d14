"""Each part of Segue declares the packages that it imports, so that none arrives only through another package."""

from __future__ import annotations

import re
import sys
import tomllib
from importlib.metadata import packages_distributions, requires

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import REPO_ROOT

PROJECT = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["project"]
SERVICES = ["router", "worker", "catalog", "ingress"]
EXTRAS = {
    "libs": SERVICES,
    "cli": [*SERVICES, "embedded", "native"],
    "services/router": ["router"],
    "services/worker": ["worker", "native"],
    "services/catalog": ["catalog"],
    "services/ingress": ["ingress"],
}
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


def installed_with(requirement: str) -> set[str]:
    """Return the names of all packages that pip installs for a requirement, directly or through other packages."""
    visited: set[tuple[str, str]] = set()
    pending = [Requirement(requirement)]
    while pending:
        package = pending.pop()
        name = canonicalize_name(package.name)
        for extra in ("", *package.extras):
            if (name, extra) in visited:
                continue
            visited.add((name, extra))
            if name == "segue":
                lines = PROJECT["optional-dependencies"][extra] if extra else PROJECT["dependencies"]
            else:
                lines = requires(name) or []
            for dependency in map(Requirement, lines):
                applies = dependency.marker is None or dependency.marker.evaluate({"extra": extra})
                if applies:
                    pending.append(dependency)
    return {name for name, _ in visited}


def test_the_remote_engines_environment_gets_neither_torch_nor_cuda() -> None:
    requirements = (REPO_ROOT / "tests/environments/remote.txt").read_text()
    (extras,) = re.findall(r"(?m)^--editable \.(\[.*\])$", requirements)
    packages = installed_with(f"segue{extras}")
    assert "markupsafe" in packages  # Only jinja2 requires it, so indirect dependencies were followed.
    assert not [name for name in packages if re.match("torch|transformers|triton|nvidia|cuda", name)]
