"""One tenant cannot take all of the ingress's slots, memory or compute time, although it may when it is alone."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from segue.tunnel import ChannelFullError, Tunnel
from segue_ingress.errors import ApiError
from segue_ingress.grammars.compiler import GrammarCompiler
from segue_ingress.http.json_limits import measure_json
from segue_ingress.limits import PIPELINED_STEPS, MemoryReservation, offload
from segue_ingress.sharing import Budget, FairSemaphore
from tests.services.ingress.support.fakes import generates, stalls_after
from tests.services.ingress.support.harness import running
from tests.services.ingress.support.hostile import TEXT, TOKENIZE, post
from tests.services.ingress.support.tenants import raw_post, two_tenants
from tests.support.polling import until

SCHEMA = {"model": "m", "prompt": [50], "guided_json": {"description": "a" * 8_000}}


@pytest.fixture
def stuck_compiler() -> Iterator[None]:
    async def never(*_: object) -> None:
        await asyncio.Event().wait()

    with patch.object(GrammarCompiler, "ask", never):
        yield


@pytest.mark.usefixtures("stuck_compiler")
@pytest.mark.parametrize(("limits", "held"), [({"concurrent_requests": 1}, 1), ({}, 32 * 7 // 8)])
async def test_slow_schemas_leave_slots_to_others(folder: Path, limits: dict[str, int], held: int) -> None:
    async with two_tenants(folder, generates([80]), limits, max_requests=32) as tenants:
        for _ in range(40):
            await tenants.connect(raw_post(TEXT, SCHEMA, "alice"))
        await until(lambda: tenants.responses(status=429) >= 40 - held, "the surplus refused")
        assert tenants.harness.metric("requests_in_flight") == held
        assert (await tenants.post("bob", prompt=[50] * 3_000)).status_code == 200


@pytest.mark.parametrize(("limits", "size"), [({"concurrent_requests": 1}, 1 << 20), ({}, 1 << 19), ({}, 2 << 20)])
async def test_stalled_uploads_leave_memory_to_others(folder: Path, limits: dict[str, int], size: int) -> None:
    async with two_tenants(folder, generates([80]), limits, request_memory_bytes=16 << 20) as tenants:
        memory = tenants.harness.ingress.api.memory
        upload = raw_post(TEXT, "a" * (size - 2), "alice", missing_bytes=1)
        for sent in count(1):
            await tenants.connect(upload)
            await until(lambda sent=sent: tenants.responses(status=429) or memory.reserved == sent * size, "uploaded")
            if tenants.responses(status=429):
                break
        # Without a limit, her uploads stop at about three quarters of the memory.
        assert memory.held_by("alice") == (size if limits else 12 << 20)
        assert (await tenants.post("bob", TOKENIZE, prompt="a " * 10_000)).json()["count"] >= 20_000


@pytest.mark.slow
async def test_running_requests_leave_memory_to_others(folder: Path) -> None:
    async with two_tenants(folder, stalls_after([]), request_memory_bytes=16 << 20) as tenants:
        calls = tenants.harness.router.calls
        for sent in count(1):
            await tenants.connect(raw_post(TEXT, {"model": "m", "prompt": [50] * 4_000}, "alice"))
            await until(lambda sent=sent: tenants.responses(status=429) or len(calls) == sent, "submitted")
            if tenants.responses(status=429):
                break
        assert 13 << 20 < tenants.harness.ingress.api.memory.reserved <= 14 << 20  # Seven eighths of the memory.
        assert (await tenants.post("bob", TOKENIZE, prompt="a " * 10_000)).status_code == 200


async def test_every_route_takes_a_slot_before_it_reads_the_body(folder: Path) -> None:
    async with two_tenants(folder, generates([80]), {"concurrent_requests": 1}) as tenants:
        await tenants.connect(raw_post(TOKENIZE, {}, "alice", missing_bytes=1))
        await until(lambda: tenants.alice.running == 1, "the stalled upload holds the slot")
        paths = (await tenants.harness.http.get("/openapi.json")).json()["paths"]
        public = set()
        for path, method in [(name, verb) for name in paths for verb in paths[name]]:
            head = f"{method.upper()} {path} HTTP/1.1\r\nhost: x\r\nx-api-key: alice\r\ncontent-length: 9\r\n\r\n"
            client = await tenants.connect(head.encode())
            if not (await asyncio.get_running_loop().sock_recv(client, 12)).endswith(b"429"):
                public.add(path)
        assert public == {"/health", "/healthz", "/readyz", "/version", "/openapi.json"}


@pytest.mark.usefixtures("stuck_compiler")
async def test_rate_limits_precede_the_upload_and_the_compiler(folder: Path) -> None:
    async with two_tenants(folder, generates([80]), {"requests_per_minute": 1, "tokens_per_minute": 10}) as tenants:
        assert (await tenants.post("alice", **SCHEMA | {"prompt": [50] * 11})).status_code == 429
        assert (await tenants.post("alice")).status_code == 200
        await tenants.connect(raw_post(TEXT, {}, "alice", missing_bytes=1))
        await until(lambda: tenants.responses(status=429) == 2, "refused without its body")
        assert (await tenants.post("alice", TOKENIZE, prompt="a")).status_code == 200


async def test_the_only_tenant_gets_every_slot_and_then_a_readable_refusal(folder: Path) -> None:
    async with running(folder, stalls_after([80]), max_requests=16) as harness:
        streams = [await harness.start_stream() for _ in range(16)]
        assert [stream.status_code for stream in streams] == [200] * 16
        assert (await post(harness.ingress.server.port, TEXT, b" " * (8 << 20)))[0] == 429
        for stream in streams:
            await stream.aclose()


@pytest.mark.parametrize("shared", [False, True])
def test_sharing_does_not_shrink_the_largest_request(shared: bool) -> None:
    memory = MemoryReservation(Budget(capacity=192 << 20, is_shared=lambda: shared))
    memory.add(144 << 20, uploading=True)  # Three quarters of the budget.
    with pytest.raises(ApiError) as error:
        memory.add(1)
    assert error.value.status == 413


def test_busy_tenants_approach_equal_shares_and_leave_capacity_for_another() -> None:
    budget = Budget(capacity=1_024, is_shared=lambda: True)
    for _ in range(1_000):
        for tenant in "abcd":
            budget.add(tenant, -min(1, budget.held_by(tenant)))
            while budget.try_take(tenant):
                pass
    assert all(240 <= budget.held_by(tenant) <= 256 for tenant in "abcd")
    assert budget.try_take("e")


async def test_a_backlog_on_the_prompt_thread_does_not_delay_another_tenant(folder: Path) -> None:
    async with two_tenants(folder, generates([80])) as tenants:
        slots = tenants.harness.ingress.api.request_slots
        busy = threading.Event()
        blocker = asyncio.create_task(offload(lambda: busy.wait(60)))
        # Each of these takes a step on the thread to find that it is not a JSON object.
        for _ in range(20):
            await tenants.connect(raw_post(TEXT, "a" * 40_000, "alice"))
        await until(lambda: slots.reserved == 20, "alice's steps queued")
        await tenants.connect(raw_post(TEXT, "b" * 40_000, "bob"))
        await until(lambda: slots.reserved == 21, "bob's step queued")
        order: list[bytes] = []
        with patch("segue_ingress.http.endpoint.measure_json", lambda raw: order.append(raw[1:2]) or measure_json(raw)):
            busy.set()
            await blocker
            await until(lambda: tenants.responses(status=400) == 21, "all steps done")
        assert order.index(b"b") <= PIPELINED_STEPS


async def test_the_prompt_thread_runs_several_steps_while_the_event_loop_is_busy() -> None:
    ran = threading.Semaphore(0)
    steps = asyncio.gather(*(offload(ran.release) for _ in range(3)))
    await asyncio.sleep(0)
    assert all(ran.acquire(timeout=30) for _ in range(3))  # This blocks the loop.
    await steps


async def test_a_flood_of_small_requests_does_not_delay_another_tenant(folder: Path) -> None:
    async with two_tenants(folder, generates([80])) as tenants:
        api = tenants.harness.ingress.api
        keys = ["alice"] * 50 + ["bob"]
        order = []
        clients = [await tenants.connect(raw_post(TOKENIZE, {"prompt": "a"}, key)) for key in keys]
        await until(lambda: tenants.responses(status=200, endpoint=TOKENIZE) == len(keys), "all connections accepted")
        take = api.request_slots.try_take
        with patch.object(api.request_slots, "try_take", lambda tenant: order.append(tenant) or take(tenant)):
            for key, client in zip(keys, clients, strict=True):  # All arrive in one iteration of the loop.
                client.send(raw_post(TOKENIZE, {"prompt": "a"}, key))
            await until(lambda: tenants.responses(status=200, endpoint=TOKENIZE) == 2 * len(keys), "all answered")
        assert order.index("bob") <= 2 * 8  # A request takes its slot before and after the upload.


async def test_short_steps_get_as_much_time_as_long_ones() -> None:
    now = 0.0
    order = []
    queue = FairSemaphore(clock=lambda: now)

    async def work(tenant: str, steps: int, step_s: float) -> None:
        nonlocal now
        for _ in range(steps):
            async with queue.hold(tenant):
                order.append(tenant)
                await asyncio.sleep(0)
                now += step_s

    long_requests = (work("long", steps=1, step_s=4.5) for _ in range(4))
    await asyncio.gather(*long_requests, work("short", steps=9, step_s=1))
    # Five short steps catch up with the first long step's 4.5 s, and four more with the second's total of 9 s.
    assert order == ["long", *5 * ["short"], "long", *4 * ["short"], "long", "long"]


@pytest.mark.parametrize("loop_iterations", range(5))
async def test_a_cancelled_waiter_loses_no_permit(loop_iterations: int) -> None:
    queue = FairSemaphore()

    async def work() -> None:
        async with queue.hold("a"):
            await asyncio.sleep(0)

    first, cancelled, last = (asyncio.create_task(work()) for _ in range(3))
    for _ in range(loop_iterations):
        await asyncio.sleep(0)
    cancelled.cancel()
    await asyncio.wait_for(asyncio.gather(first, last), 60)


async def test_a_request_waits_for_capacity_in_the_send_queue(folder: Path) -> None:
    real_open = Tunnel.open
    refusals = [ChannelFullError(items=1, size=1)]

    async def open_route(*arguments: Any) -> Any:
        if refusals:
            raise refusals.pop()
        return await real_open(*arguments)

    async with running(folder, generates([80])) as harness:
        with patch.object(Tunnel, "open", open_route):
            assert (await harness.chat()).status_code == 200
        assert not refusals
