"""The native engine passes the API cases on real weights."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.e2e.support import PAGE_SIZE, print_log
from tests.support.api_cases import CASES, MODEL, check_case
from tests.support.deployment import Deployment, deploy

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture(scope="module")
async def smollm2() -> AsyncIterator[Deployment]:
    settings = {"kv_cache_bytes": "512MiB"}  # enough for the full context
    async with deploy(MODEL, workers=1, threads=1, worker_settings=settings, sink=print_log) as deployment:
        yield deployment
        await deployment.assert_no_leaks()


@pytest.mark.parametrize("name", CASES)
async def test_api_case(smollm2: Deployment, name: str) -> None:
    await check_case(smollm2, name, PAGE_SIZE)
