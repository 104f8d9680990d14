"""Internal errors stop the worker; malformed or mistimed calls do not."""

from unittest.mock import Mock

import grpc
import pytest

from libs.contracts.segue.v1 import worker_pb2
from libs.controller.catalog_facts import Chunk, Node
from libs.controller.protocol import ResultStatus
from tests.services.worker.harness import routing, running
from tests.support.crashes import recorded_crashes


async def test_an_error_while_applying_an_offer_stops_the_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    planted = RuntimeError("planted")
    with recorded_crashes() as crashes:
        async with running() as worker, routing(worker) as router:
            monkeypatch.setattr(worker.worker.engine.pool, "reserve", Mock(side_effect=planted))
            await router.offer((1, 2, 3))
            assert await crashes.next() == ("worker state machine crashed", planted)


@pytest.mark.parametrize(
    "chunk", [Chunk("x", "not hex", 0, 256), Chunk("x", "00" * 32, 0, 299), Chunk("x", "00" * 32, 0, 9999)]
)
async def test_a_malformed_chain_is_ignored(chunk: Chunk) -> None:
    with recorded_crashes() as crashes:
        async with running() as worker, routing(worker) as router:
            exchange = await router.offer((1,) * 300, chain=(Node(chunk),))
            result = await exchange.finish()
    assert (result.status, result.usage.computed_tokens) == (ResultStatus.COMPLETED, 300)
    assert crashes.empty()


async def test_drain_is_refused_before_registration() -> None:
    async with running() as worker:
        worker.worker.interpreter.begin(epoch=0)
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await worker.stub.Drain(worker_pb2.DrainRequest(), timeout=30)
        assert refused.value.code() is grpc.StatusCode.UNAVAILABLE
        assert not worker.worker.interpreter.machine.draining
