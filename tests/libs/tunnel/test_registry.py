"""The registry binds each conn_id once and releases every route's binding and permit."""

import asyncio

import pytest

from segue.tunnel import (
    ChannelLimits,
    Closed,
    CloseReason,
    Registry,
    Route,
    TooManyRoutesError,
    TunnelEntry,
    never_merge,
)
from segue.tunnel.route import Permit
from tests.libs.tunnel.support.callbacks import callback_failures
from tests.libs.tunnel.support.harness import TIMEOUT_S, TOLERANT, memory_tunnels
from tests.support.polling import until

DONE = Closed(CloseReason.DONE)


class FakeTunnel:
    """A route owner that provides only the tunnel id."""

    def __init__(self, entry: TunnelEntry) -> None:
        self.tunnel_id = entry.tunnel_id


def new_route(registry: Registry, entry: TunnelEntry, conn_id: int | None = None) -> Route:
    number = registry.next_conn_id() if conn_id is None else conn_id
    permit = registry.reserve_permit()
    return Route(number, FakeTunnel(entry), ChannelLimits(), never_merge, 1000, permit)  # type: ignore[arg-type]


def attached(registry: Registry) -> TunnelEntry:
    entry = registry.new_entry(now=0.0)
    registry.attach(entry)
    return entry


async def test_one_active_route_per_conn_id() -> None:
    async with Registry() as registry:
        first_entry = attached(registry)
        second_entry = attached(registry)
        route = new_route(registry, first_entry, conn_id=7)
        registry.bind(first_entry, route)
        second = new_route(registry, first_entry, conn_id=7)
        with pytest.raises(KeyError):
            registry.bind(first_entry, second)
        second.permit.release()
        # A different peer may use the same conn_id.
        other = new_route(registry, second_entry, conn_id=7)
        registry.bind(second_entry, other)
        assert registry.snapshot().routes == 2
        registry.drop(first_entry, route, DONE, keep_inbound=False, now=1.0)
        registry.drop(second_entry, other, DONE, keep_inbound=False, now=1.0)
        await registry.wait_idle(TIMEOUT_S)


async def test_conn_ids_and_tunnel_ids_are_never_reused() -> None:
    async with Registry() as registry:
        assert len({registry.next_conn_id() for _ in range(1000)} - {0}) == 1000
        first = attached(registry)
        registry.detach(first, DONE, now=0.0)
        assert attached(registry).tunnel_id != first.tunnel_id


async def test_drop_is_immediate_and_cleanup_runs_once() -> None:
    async with Registry() as registry:
        entry = attached(registry)
        route = new_route(registry, entry)
        notified: list[Closed] = []
        route.on_closed = lambda _route, closed: notified.append(closed)
        registry.bind(entry, route)
        assert registry.drop(entry, route, DONE, keep_inbound=False, now=1.0)
        usage = registry.snapshot()
        assert (usage.routes, usage.bindings, usage.permits, usage.cleanups) == (0, 1, 1, 1)
        assert entry.routes == {} and entry.idle_since == 1.0
        assert not registry.drop(entry, route, Closed(CloseReason.CANCELLED), keep_inbound=False, now=2.0)
        await registry.wait_idle(TIMEOUT_S)
        assert notified == [DONE]
        usage = registry.snapshot()
        assert (usage.routes, usage.bindings, usage.permits, usage.cleanups) == (0, 0, 0, 0)


async def test_binding_lock_delays_open_and_cleanup_but_not_drop() -> None:
    async with memory_tunnels(TOLERANT) as pair:
        registry = pair.dialing.registry
        near, _ = await pair.open()
        async with registry.binding_lock:
            near.close()
            opening = asyncio.create_task(pair.dialing.tunnel.open(b"x"))
            for _ in range(5):
                await asyncio.sleep(0)
            usage = registry.snapshot()
            assert (usage.routes, usage.bindings, usage.permits) == (0, 1, 1)
            assert not opening.done()
        second = await opening
        second.close()
        await registry.wait_idle(TIMEOUT_S)


async def test_cancelling_an_open_that_waits_for_the_lock_leaks_nothing() -> None:
    async with memory_tunnels(TOLERANT) as pair:
        registry = pair.dialing.registry
        async with registry.binding_lock:
            opening = [asyncio.create_task(pair.dialing.tunnel.open(b"x")) for _ in range(10)]
            await asyncio.sleep(0)
            for task in opening:
                task.cancel()
            await asyncio.gather(*opening, return_exceptions=True)
        pair.dialing.assert_no_leaks()
        near, _ = await pair.open()
        near.close()


async def test_losing_a_tunnel_ends_each_of_its_routes_once() -> None:
    async with Registry() as registry:
        lost = attached(registry)
        kept = attached(registry)
        notified: list[int] = []
        routes = [new_route(registry, lost) for _ in range(1000)]
        other = new_route(registry, kept)
        for route in routes:
            route.on_closed = lambda route, _closed: notified.append(route.conn_id)
            registry.bind(lost, route)
        registry.bind(kept, other)
        registry.drop(lost, routes[0], DONE, keep_inbound=False, now=1.0)
        for _ in range(2):
            registry.detach(lost, Closed(CloseReason.PEER_LOST), now=2.0)
        await until(lambda: registry.snapshot().permits == 1)
        assert sorted(notified) == sorted(route.conn_id for route in routes)
        assert not any(tunnel_id == lost.tunnel_id for tunnel_id, _ in registry.bindings)
        assert registry.counters.routes_closed == {"done": 1, "peer_lost": 999}
        with pytest.raises(KeyError, match="gone"):
            registry.bind(lost, other)
        registry.drop(kept, other, DONE, keep_inbound=False, now=3.0)


async def test_failing_on_closed_still_releases_the_permit() -> None:
    async with Registry() as registry:
        entry = attached(registry)

        def fail(_route: Route, _closed: Closed) -> None:
            raise ValueError("injected")

        notified: list[int] = []
        for index in range(10):
            route = new_route(registry, entry)
            route.on_closed = fail if index % 2 else (lambda route, _closed: notified.append(route.conn_id))
            registry.bind(entry, route)
        registry.detach(entry, DONE, now=0.0)
        with callback_failures() as failures:
            await registry.wait_idle(TIMEOUT_S)
        assert len(notified) == 5 and failures.call_count == 5


async def test_zero_max_connections_means_unlimited() -> None:
    async with Registry(max_connections=0) as registry:
        entry = attached(registry)
        for _ in range(5000):
            registry.bind(entry, new_route(registry, entry))
        registry.detach(entry, DONE, now=0.0)
        await registry.wait_idle(TIMEOUT_S)


async def test_connection_limit_leaves_headroom_for_cleanup() -> None:
    async with Registry(max_connections=2, cleanup_headroom=2) as registry:
        entry = attached(registry)
        async with registry.binding_lock:
            # The lock blocks cleanup, so closed routes keep their permits.
            for _ in range(4):
                route = new_route(registry, entry)
                registry.bind(entry, route)
                registry.drop(entry, route, DONE, keep_inbound=False, now=0.0)
            assert registry.snapshot().permits == 4
            with pytest.raises(TooManyRoutesError):
                registry.reserve_permit()
        await registry.wait_idle(TIMEOUT_S)
        for _ in range(2):
            registry.bind(entry, new_route(registry, entry))
        with pytest.raises(TooManyRoutesError):
            registry.reserve_permit()
        registry.detach(entry, DONE, now=0.0)
        assert registry.counters.dropped["too_many_routes"] == 2


async def test_exit_completes_pending_cleanups() -> None:
    notified: list[int] = []
    async with Registry() as registry:
        entry = attached(registry)
        for _ in range(600):
            route = new_route(registry, entry)
            route.on_closed = lambda route, _closed: notified.append(route.conn_id)
            registry.bind(entry, route)
        registry.detach(entry, DONE, now=0.0)
    assert len(notified) == 600
    usage = registry.snapshot()
    assert (usage.routes, usage.bindings, usage.permits, usage.cleanups) == (0, 0, 0, 0)
    with pytest.raises(RuntimeError):
        registry.reserve_permit()


def test_permit_release_is_idempotent() -> None:
    count: list[int] = []
    permit = Permit(lambda: count.append(1))
    permit.release()
    permit.release()
    assert count == [1]
