"""The deadline of an upload, on an event loop whose clock the test advances."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from starlette.requests import Request
from starlette.types import Message

from segue_ingress.errors import ApiError
from segue_ingress.http.request_body import read_body


# The upload takes 120 s. It is allowed 60 s, and one more for every 256 KiB that have arrived.
@pytest.mark.parametrize(("kib_per_s", "is_too_slow"), [(300, False), (10, True)])
def test_an_upload_may_take_minutes_if_it_is_fast_enough(kib_per_s: int, is_too_slow: bool) -> None:
    now_s = 0

    class Loop(asyncio.SelectorEventLoop):
        def time(self) -> float:
            return now_s

    async def receive() -> Message:
        nonlocal now_s
        now_s += 1
        await asyncio.sleep(0)  # The loop runs the timers that are due.
        return {"type": "http.request", "body": bytes(kib_per_s << 10), "more_body": now_s < 120}

    request = Request({"type": "http", "headers": []}, receive)
    outcome = pytest.raises(ApiError, match="arrived at less than") if is_too_slow else nullcontext()
    with asyncio.Runner(loop_factory=Loop) as runner, outcome:
        runner.run(read_body(request, max_bytes=80 << 20, memory=Mock()))
    assert (now_s < 120) == is_too_slow
