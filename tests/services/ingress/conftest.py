"""Fixtures shared by the ingress tests."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.services.ingress.support.models import byte_level, write_folder


@pytest.fixture(scope="session")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model folder with a small byte-level tokenizer and the Gemma chat template."""
    return write_folder(tmp_path_factory.mktemp("byte-level"), byte_level())
