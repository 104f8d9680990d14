"""A docstring introduces a term in italics only if the glossary has it, so that no module has words of its own."""

import ast
import re
from pathlib import Path

from tests.docs.sources import product_modules
from tests.support.paths import REPO_ROOT

ITALICS = re.compile(r"(?<![\w*`])\*([A-Za-z][A-Za-z -]*[a-z])\*(?![\w*])")


def glossary_terms() -> set[str]:
    """Return the terms in the glossary's first column, and those that its definitions set in italics."""
    text = (REPO_ROOT / "docs/glossary.md").read_text().lower()
    terms = set(ITALICS.findall(text))
    for first_column in re.findall(r"^\| (.+?) \|", text, re.MULTILINE):
        terms.update(first_column.split(", "))
    return terms


def introduced_terms(module: Path) -> set[str]:
    """Return the terms that a module's docstrings set in italics."""
    source = module.read_text()
    if not ITALICS.search(source):
        return set()  # Parsing every module would take seconds.

    terms = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            terms.update(ITALICS.findall(str(node.value.value).lower()))
    return terms


def test_terms_in_italics_are_in_the_glossary() -> None:
    known = glossary_terms()
    known |= {f"{term}s" for term in known}
    unknown = [
        f"{name}: {term}" for name, path in product_modules().items() for term in sorted(introduced_terms(path) - known)
    ]
    assert unknown == [], "use the field's standard term, or a plain description"
