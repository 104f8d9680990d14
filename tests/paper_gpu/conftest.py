"""Tests on a paper GPU, which tests/support/paper_gpu describes. Run them with `make test-paper-gpu`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.paper_gpu import servers


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--update-docs", action="store_true", help="Rewrite the table of families in docs/models.md.")


@pytest.fixture(scope="session", autouse=True)
def shared_imports() -> Iterator[None]:
    with servers.shared_imports():
        yield
