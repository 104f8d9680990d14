"""A real router defers an agent's step cheaply."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import patch

from segue.protocol.common import TaskStep
from segue.protocol.router_messages import CompletedDelivery
from segue_router import planner
from segue_router.controller import fair_queue
from tests.services.router.catalog.test_chunk_lookup import PROMPT
from tests.services.router.support.fake_worker import Job
from tests.services.router.support.harness import request, running


async def test_a_deferred_step_is_hashed_once() -> None:
    async with running(Job.run) as harness:
        tasks = harness.router.monitor._machine.admission.tasks
        with (
            patch.object(tasks, "must_defer", side_effect=[True, True, True, False]) as must_defer,
            patch.object(fair_queue, "RECHECK_MS", 1.0),
            patch.object(planner, "hash_prompt", wraps=planner.hash_prompt) as hash_prompt,
        ):
            step = await harness.ingress.submit(replace(request(len(PROMPT), tokens=PROMPT), task_step=TaskStep.LATER))
            assert isinstance(await step.end(), CompletedDelivery)
        assert (must_defer.call_count, hash_prompt.call_count) == (4, 1)
