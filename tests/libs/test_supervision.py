"""Events that must not stop a service. `test_lifecycle` covers the crashes that do."""

import asyncio
import gc
import json

import pytest

from segue.supervision import run_to_completion, spawn
from tests.support.crashes import recorded_crashes


async def test_finished_and_cancelled_tasks_are_not_crashes() -> None:
    with recorded_crashes() as crashes:
        finished = spawn(asyncio.sleep(0), "finished")
        cancelled = spawn(asyncio.Event().wait(), "cancelled")
        cancelled.cancel()
        await asyncio.wait({finished, cancelled})
    assert crashes.empty()


async def test_an_error_after_the_callers_cancellation_is_not_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail_late() -> None:
        await cancelled.wait()
        raise ValueError("text of a request")

    cancelled = asyncio.Event()
    logged = []
    monkeypatch.setattr(asyncio.get_running_loop(), "call_exception_handler", logged.append)
    caller = asyncio.create_task(run_to_completion(fail_late(), on_cancel=cancelled.set))
    await asyncio.sleep(0)
    caller.cancel()
    await asyncio.wait([caller])
    assert cancelled.is_set() and caller.cancelled()
    del caller
    await asyncio.sleep(0)
    gc.collect()
    assert not [context for context in logged if "text of a request" in str(context)]


async def test_an_error_in_a_dependencys_callback_goes_to_the_previous_handler() -> None:
    loop = asyncio.get_running_loop()
    original = loop.get_exception_handler()
    passed_on = loop.create_future()
    loop.set_exception_handler(lambda _, context: passed_on.set_exception(context["exception"]))
    try:
        with recorded_crashes() as crashes:
            loop.call_soon(json.loads, "{")
            with pytest.raises(json.JSONDecodeError):
                await asyncio.wait_for(passed_on, 60)
    finally:
        loop.set_exception_handler(original)
    assert crashes.empty()
