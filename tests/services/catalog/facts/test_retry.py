"""Optimistic retries are bounded."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from segue_catalog.errors import ContendedError
from segue_catalog.facts.retry import MAX_ATTEMPTS, retry_on_conflict


async def test_retries_stop_after_the_attempt_limit() -> None:
    attempt = AsyncMock(return_value=None)
    with pytest.raises(ContendedError):
        await retry_on_conflict("test", attempt)
    assert attempt.await_count == MAX_ATTEMPTS
