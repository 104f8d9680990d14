"""The workers in the overview, as the router lists them over time."""

from __future__ import annotations

from unittest.mock import AsyncMock

from segue.contracts.v1 import router_pb2
from segue_cli.connection import Target
from segue_cli.overview import open_reader, summarize_worker


def test_test_prompts_and_prefetches_do_not_count_as_running() -> None:
    status = router_pb2.WorkerStatus(heartbeat={"load": {"active": 6, "waiting": 2, "prefetches": 1}})
    assert summarize_worker(status, drained=set(), model_names={}).running == 3


async def test_a_worker_that_has_left_stays_visible_unless_it_was_lost_or_is_back() -> None:
    async with open_reader(Target("127.0.0.1:1"), None) as reader:
        reader._router = AsyncMock()
        reader._router.GetPool.return_value = router_pb2.GetPoolResponse()

        async def departed(*names: str, lost: tuple[str, ...] = (), revision: int = 1) -> list[str]:
            workers = [{"endpoint": {"worker": name}} for name in names]
            reader._router.ListWorkers.return_value = router_pb2.ListWorkersResponse(
                workers=workers, lost_ms_ago=dict.fromkeys(lost, 1), revision=revision
            )
            return (await reader.overview()).fleet.departed

        assert await departed("stays", "drains", "crashes") == []
        assert await departed(revision=0) == []  # The router has restarted.
        assert await departed("stays", lost=("crashes",)) == ["drains"]
        assert await departed("stays") == ["drains"]
        assert await departed("stays", "drains") == []
