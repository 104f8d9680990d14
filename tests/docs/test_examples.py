"""The worked examples in the product's docstrings give the results that they show."""

import doctest
import importlib

import pytest

from tests.docs.sources import product_modules

MODULES_WITH_EXAMPLES = [name for name, path in product_modules().items() if ">>> " in path.read_text()]


@pytest.mark.parametrize("module", MODULES_WITH_EXAMPLES)
def test_examples_give_the_results_shown(module: str) -> None:
    results = doctest.testmod(importlib.import_module(module))
    assert results.attempted > 0, "doctest runs only the docstrings of modules, classes and functions"
    assert results.failed == 0
