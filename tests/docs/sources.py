"""The product's Python modules, for tests that read their docstrings."""

from pathlib import Path

from tests.support.paths import REPO_ROOT

_PACKAGES = [
    REPO_ROOT / "libs/segue",
    REPO_ROOT / "cli/segue_cli",
    *sorted(REPO_ROOT.glob("services/*/segue_*")),
]


def product_modules() -> dict[str, Path]:
    """Return the file of each module that is not generated, by the name with which it is imported."""
    modules = {}
    for package in _PACKAGES:
        for path in sorted(package.rglob("*.py")):
            dotted_path = ".".join(path.relative_to(package.parent).with_suffix("").parts)
            if not dotted_path.startswith("segue.contracts."):
                modules[dotted_path.removesuffix(".__init__")] = path
    return modules
