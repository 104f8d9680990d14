"""Fixtures shared by the ingress tests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from functools import cache
from pathlib import Path
from unittest.mock import patch

import pytest

from segue_ingress import server
from segue_ingress.http import request_log
from segue_ingress.templates import jinja
from tests.services.ingress.support.child_processes import (
    SharedGrammarCompiler,
    SharedImageDecoder,
    stop_shared_processes,
)
from tests.services.ingress.support.models import byte_level, write_folder

_compile_once = cache(jinja._ENVIRONMENT.compile)


@pytest.fixture(scope="session")
async def shared_processes() -> AsyncIterator[None]:
    """Stop the shared child processes after the last test."""
    yield
    await stop_shared_processes()


@pytest.fixture(scope="module", autouse=True)
def reuse_expensive_parts(shared_processes: None) -> Iterator[None]:
    """Share child processes, and compile each chat template once, which is most of the work of loading a tiny model."""
    with (
        patch.object(server, "GrammarCompiler", SharedGrammarCompiler),
        patch.object(server, "ImageDecoder", SharedImageDecoder),
        patch.object(jinja._ENVIRONMENT, "compile", _compile_once),
    ):
        yield


@pytest.fixture(scope="module", autouse=True)
def no_late_warnings() -> Iterator[None]:
    """All tests share an event loop, so the request log's timer would otherwise warn in a test a minute later."""
    with patch.object(request_log, "_WINDOW_S", 86_400):
        yield


@pytest.fixture(scope="session")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model folder with a small byte-level tokenizer and the Gemma chat template."""
    return write_folder(tmp_path_factory.mktemp("byte-level"), byte_level())
