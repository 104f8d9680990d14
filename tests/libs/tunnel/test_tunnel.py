"""Routes, corruption, flow control and closing on an in-memory tunnel.

`near` is a route's dialing end and `far` is its accepting end.
"""

import asyncio
import dataclasses
from collections.abc import Callable

import pytest

from segue.tunnel import (
    ChannelFullError,
    ChannelLimits,
    Closed,
    CloseReason,
    Degraded,
    FrameKind,
    HealthLimits,
    PayloadTooLargeError,
    RouteClosedError,
    TooManyRoutesError,
    TunnelClosedError,
    TunnelConfig,
)
from segue.tunnel.frames import decode, encode, encode_u64
from tests.libs.tunnel.support.callbacks import callback_failures
from tests.libs.tunnel.support.harness import FAST, TIMEOUT_S, TunnelEnd, memory_tunnels, until_done
from tests.libs.tunnel.support.virtual_time import settle, virtual_time
from tests.support.polling import until

NO_PINGS = TunnelConfig(ping_interval_s=60, ping_jitter_s=0, close_timeout_s=0.3)


@virtual_time
async def test_payloads_flow_both_ways_until_done() -> None:
    async with memory_tunnels() as pair:
        near, far = await pair.open(b"first")
        for index in range(500):
            near.post(b"up%d" % index)
            far.post(b"down%d" % index)
            if index % 25 == 0:
                await asyncio.sleep(0)
                while len(near.inbound):
                    await near.receive()
                while len(far.inbound):
                    await far.receive()
        far.close(CloseReason.DONE)
        received = [payload async for payload in until_done(near)]
        assert received[-1] == b"down499"
        assert near.closed == Closed(CloseReason.DONE, "", by_peer=True)
        await until(lambda: near.conn_id in pair.dialing.closes)
        assert [closed.reason for closed in pair.dialing.closes[near.conn_id]] == [CloseReason.DONE]


@virtual_time
async def test_close_is_idempotent_and_reported_once() -> None:
    async with memory_tunnels() as pair:
        near, far = await pair.open()
        near.close(CloseReason.CANCELLED, "client left")
        near.close(CloseReason.DONE)
        with pytest.raises(RouteClosedError) as caught:
            await asyncio.wait_for(far.receive(), TIMEOUT_S)
        assert caught.value.closed == Closed(CloseReason.CANCELLED, "client left", by_peer=True)
        far.close()
        with pytest.raises(RouteClosedError):
            far.try_send(b"x")
        for end in (pair.dialing, pair.accepting):
            await end.registry.wait_idle(TIMEOUT_S)
            assert [closed.reason for closed in end.closes[near.conn_id]] == [CloseReason.CANCELLED]


@virtual_time
async def test_payloads_arrive_before_the_close() -> None:
    async with memory_tunnels() as pair:
        near, far = await pair.open()
        other, _ = await pair.open()
        for index in range(20):
            far.try_send(b"%d" % index)
        far.close(CloseReason.DONE)
        other.try_send(b"x")
        assert [payload async for payload in until_done(near)] == [b"%d" % index for index in range(20)]


@virtual_time
async def test_buffered_payloads_are_read_before_a_cancellation() -> None:
    async with memory_tunnels() as pair:
        near, far = await pair.open()
        far.try_send(b"some")
        far.close(CloseReason.CANCELLED)
        assert await asyncio.wait_for(near.receive(), TIMEOUT_S) == b"some"
        with pytest.raises(RouteClosedError):
            await asyncio.wait_for(near.receive(), TIMEOUT_S)


@virtual_time
async def test_receive_timeout_leaves_the_route_usable() -> None:
    async with memory_tunnels() as pair:
        near, far = await pair.open()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(near.receive(), 0.02)
        far.try_send(b"late")
        assert await asyncio.wait_for(near.receive(), TIMEOUT_S) == b"late"
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(near.receive(), 0.02)


@virtual_time
async def test_control_messages_have_no_route() -> None:
    async with memory_tunnels() as pair:
        pair.accepting.tunnel.try_control(b"heartbeat")
        async with asyncio.timeout(TIMEOUT_S):
            assert await pair.dialing.controls.get() == b"heartbeat"
        assert pair.dialing.registry.snapshot().routes == 0


@virtual_time
async def test_payloads_of_one_loop_iteration_share_a_frame() -> None:
    async with memory_tunnels(NO_PINGS) as pair:
        routes = [await pair.open() for _ in range(16)]
        await settle()  # By now the acknowledgements of those frames are written.
        sent = len(pair.accepting_carrier.written)
        for _, far in routes:
            far.post(b"delta")
        for near, _ in routes:
            await asyncio.wait_for(near.receive(), TIMEOUT_S)
        assert len(pair.accepting_carrier.written) == sent + 1


class TestUnknownRoutes:
    @virtual_time
    async def test_unknown_conn_id_is_answered_once(self) -> None:
        async with memory_tunnels(NO_PINGS) as pair:
            for _ in range(10):
                pair.accepting.tunnel.writer.try_send(999, b"stray")
            counters = pair.dialing.registry.counters
            await until(lambda: counters.dropped["no_route"] == 10)
            marker, _ = await pair.open()
            assert closes(pair.dialing_carrier.written) == [(999, CloseReason.NO_ROUTE)]
            marker.close()

    @virtual_time
    async def test_late_payloads_of_a_closed_route_get_no_second_close(self) -> None:
        async with memory_tunnels(NO_PINGS) as pair:
            near, _ = await pair.open()
            # Hold back the close, so that the peer keeps sending.
            pair.dialing_carrier.flowing.clear()
            near.close(CloseReason.CANCELLED)
            for _ in range(5):
                pair.accepting.tunnel.writer.try_send(near.conn_id, b"delta")
            counters = pair.dialing.registry.counters
            await until(lambda: counters.dropped["channel_closed"] == 5)
            pair.dialing_carrier.flowing.set()
            await pair.accepting.registry.wait_idle(TIMEOUT_S)
            assert counters.dropped["no_route"] == 0
            assert closes(pair.dialing_carrier.written) == [(near.conn_id, CloseReason.CANCELLED)]

    @virtual_time
    async def test_an_old_conn_id_opens_no_route(self) -> None:
        config = dataclasses.replace(NO_PINGS, tombstones=1)
        async with memory_tunnels(config) as pair:
            first, _ = await pair.open()
            second, _ = await pair.open()
            first.close()
            second.close()
            await pair.accepting.registry.wait_idle(TIMEOUT_S)
            pair.dialing.tunnel.writer.try_send(first.conn_id, b"late")
            await until(lambda: pair.accepting.registry.counters.dropped["no_route"] == 1)
            assert pair.accepting.registry.snapshot().routes == 0
            assert pair.accepting.accepted.empty()

    @virtual_time
    async def test_a_failing_accept_handler_ends_its_route_only(self) -> None:
        async with memory_tunnels(NO_PINGS) as pair:
            good, _ = await pair.open()
            handler = pair.accepting.accept

            def fail(*_: object) -> None:
                raise ValueError("injected")

            object.__setattr__(pair.accepting.tunnel._handlers, "accept", fail)
            bad = await pair.dialing.tunnel.open(b"x")
            with callback_failures() as failures, pytest.raises(RouteClosedError) as caught:
                await asyncio.wait_for(bad.receive(), TIMEOUT_S)
            assert caught.value.closed.reason is CloseReason.CANCELLED
            object.__setattr__(pair.accepting.tunnel._handlers, "accept", handler)
            assert failures.call_count == 1 and good.closed is None

    @virtual_time
    async def test_route_over_the_connection_limit_is_refused(self) -> None:
        async with memory_tunnels(NO_PINGS, max_connections=2) as pair:
            first, _ = await pair.open()
            await pair.open()
            third = await pair.dialing.tunnel.open(b"x")
            with pytest.raises(RouteClosedError) as caught:
                await asyncio.wait_for(third.receive(), TIMEOUT_S)
            assert caught.value.closed.reason is CloseReason.RESOURCE_EXHAUSTED
            assert pair.accepting.registry.counters.dropped["too_many_routes"] == 1
            first.close()
            await until(lambda: pair.accepting.registry.snapshot().permits == 1)
            await pair.open()


def closes(frames: list[bytes]) -> list[tuple[int, CloseReason]]:
    decoded = (decode(data, max_frame_bytes=1 << 24, max_items=1 << 16) for data in frames)
    return [(conn_id, closed.reason) for frame in decoded for conn_id, closed in frame.closes if conn_id]


def flip_payload(data: bytes) -> list[bytes]:
    return [data.replace(b"marked", b"markeD")]


def drop_frame(data: bytes) -> list[bytes]:
    return [] if b"marked" in data else [data]


def replay(data: bytes) -> list[bytes]:
    return [data, data] if b"marked" in data else [data]


def garbage(data: bytes) -> list[bytes]:
    return [b"\xff" * 9] if b"marked" in data else [data]


class Reorder:
    """Delays the marked frame until after the next one."""

    def __init__(self) -> None:
        self.delayed: bytes | None = None

    def __call__(self, data: bytes) -> list[bytes]:
        if self.delayed is not None:
            delayed = self.delayed
            self.delayed = None
            return [data, delayed]
        if b"marked" in data:
            self.delayed = data
            return []
        return [data]


class TestCorruption:
    @pytest.mark.parametrize(
        ("edit", "label"),
        [
            (flip_payload, "checksum"),
            (drop_frame, "gap"),
            (replay, "replay"),
            (Reorder(), "gap"),
            (garbage, "undecodable"),
        ],
    )
    @virtual_time
    async def test_bad_frame_closes_the_tunnel_and_is_not_delivered(
        self, edit: Callable[[bytes], list[bytes]], label: str
    ) -> None:
        async with memory_tunnels(NO_PINGS) as pair:
            near, far = await pair.open()
            bystander, _ = await pair.open()
            pair.accepting_carrier.edit = edit
            far.try_send(b"marked")
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            far.try_send(b"after")
            async with asyncio.timeout(TIMEOUT_S):
                assert (await pair.dialing.run).reason is CloseReason.CORRUPT
            delivered = near.inbound.take_all()
            # Only the first copy of a replayed frame is valid. No bad or later frame is delivered.
            assert delivered == ([b"marked"] if label == "replay" else [])
            assert pair.dialing.lost[0].detail.startswith(f"corrupt frame ({label})")
            for route in (near, bystander):
                assert route.closed is not None and route.closed.reason is CloseReason.CORRUPT
            # The peer receives the reason and closes too.
            async with asyncio.timeout(TIMEOUT_S):
                assert (await pair.accepting.run) == Closed(
                    CloseReason.CORRUPT, pair.dialing.lost[0].detail, by_peer=True
                )
            await pair.dialing.registry.wait_idle(TIMEOUT_S)
            assert {conn_id: len(ends) for conn_id, ends in pair.dialing.closes.items()} == {
                near.conn_id: 1,
                bystander.conn_id: 1,
            }

    @pytest.mark.parametrize("seq", [0, 10_000])
    @virtual_time
    async def test_an_impossible_acknowledgement_is_a_protocol_error(self, seq: int) -> None:
        async with memory_tunnels(dataclasses.replace(NO_PINGS, ack_every=1)) as pair:
            await pair.open()
            await until(lambda: pair.dialing.tunnel.writer.window.acked > 0)
            writer = pair.accepting.tunnel.writer
            writer.ack(lambda: seq)
            async with asyncio.timeout(TIMEOUT_S):
                assert (await pair.dialing.run).reason is CloseReason.PROTOCOL


class TestSending:
    @virtual_time
    async def test_the_payloads_and_closes_of_one_iteration_share_a_frame_and_need_no_answer(self) -> None:
        async with memory_tunnels(NO_PINGS) as pair:
            routes = [await pair.open() for _ in range(3)]
            await settle()
            carriers = (pair.dialing_carrier, pair.accepting_carrier)
            dialed, accepted = (len(carrier.written) for carrier in carriers)
            for _, far in routes:
                far.post(b"last")
                far.close()
            await settle()
            assert [len(carrier.written) for carrier in carriers] == [dialed, accepted + 1]
            for near, _ in routes:
                assert await near.receive() == b"last" and near.closed is not None

    @virtual_time
    async def test_a_stream_needs_one_acknowledgement_for_twelve_frames(self) -> None:
        async with memory_tunnels(NO_PINGS) as pair:
            near, far = await pair.open()
            await settle()
            written = len(pair.dialing_carrier.written)
            for _ in range(120):
                far.post(b"token")
                assert await near.receive() == b"token"
                await asyncio.sleep(0.01)
            assert len(pair.dialing_carrier.written) - written == 10

    @virtual_time
    async def test_a_full_command_channel_refuses_and_degrades(self) -> None:
        config = dataclasses.replace(NO_PINGS, command_items=4)
        async with memory_tunnels(config) as pair:
            near, far = await pair.open()
            pair.dialing_carrier.flowing.clear()
            near.try_send(b"in flight")
            await until(lambda: pair.dialing.tunnel.writer.write_started is not None)
            for _ in range(4):
                near.try_send(b"x")
            with pytest.raises(ChannelFullError):
                near.try_send(b"x")
            with pytest.raises(ChannelFullError):
                await pair.dialing.tunnel.open(b"offer")
            usage = pair.dialing.registry.snapshot()
            assert (usage.routes, usage.bindings, usage.permits) == (1, 1, 1)
            assert pair.dialing.tunnel.health.reasons == {Degraded.CHANNEL_FULL}
            assert pair.dialing.registry.counters.dropped["channel_full"] == 2
            pair.dialing_carrier.flowing.set()
            assert [await asyncio.wait_for(far.receive(), TIMEOUT_S) for _ in range(5)] == [b"in flight"] + [b"x"] * 4
            near.try_send(b"accepted again")
            assert await asyncio.wait_for(far.receive(), TIMEOUT_S) == b"accepted again"

    @virtual_time
    async def test_window_limits_unacknowledged_frames(self) -> None:
        config = dataclasses.replace(NO_PINGS, window_frames=8, ack_every=4)
        async with memory_tunnels(config) as pair:
            near, far = await pair.open()
            writer = pair.accepting.tunnel.writer
            take_ack = pair.accepting.tunnel._reader.sequence.take_ack
            writer.ack(take_ack)
            await until(lambda: pair.dialing.tunnel.writer.window.unacked_bytes == 0)
            # Suppress all acknowledgements.
            writer.ack = lambda take: None  # type: ignore[method-assign]
            written = len(pair.dialing_carrier.written)
            for index in range(40):
                near.try_send(b"%d" % index)
                await asyncio.sleep(0.001)
            window = pair.dialing.tunnel.writer.window
            assert not window.has_capacity()
            assert len(pair.dialing_carrier.written) == written + config.window_frames
            # Pings bypass a full window.
            pair.dialing.tunnel.writer.ping(encode_u64(1))
            await until(lambda: len(pair.dialing_carrier.written) == written + config.window_frames + 1)
            del writer.ack
            writer.ack(take_ack)
            received: list[bytes] = []
            while len(received) < 40:
                received.append(await asyncio.wait_for(far.receive(), TIMEOUT_S))
            assert received == [b"%d" % index for index in range(40)]

    @virtual_time
    async def test_a_payload_too_large_is_refused_before_anything_is_bound(self) -> None:
        async with memory_tunnels() as pair:
            with pytest.raises(PayloadTooLargeError):
                await pair.dialing.tunnel.open(b"x" * FAST.max_frame_bytes)
            pair.dialing.assert_no_leaks()

    @virtual_time
    async def test_large_payloads_are_split_over_frames(self) -> None:
        config = dataclasses.replace(NO_PINGS, max_frame_bytes=4096, max_items=8, command_bytes=1 << 20)
        async with memory_tunnels(config) as pair:
            near, far = await pair.open()
            payloads = [bytes([index]) * (index * 90) for index in range(40)]
            for payload in payloads:
                near.try_send(payload)
            received: list[bytes] = []
            while len(received) < len(payloads):
                received.append(await asyncio.wait_for(far.receive(), TIMEOUT_S))
            assert received == payloads
            assert max(map(len, pair.dialing_carrier.written)) <= 4096

    @virtual_time
    async def test_an_oversized_frame_is_a_protocol_error(self) -> None:
        async with memory_tunnels(NO_PINGS) as pair:
            huge = encode(FrameKind.DATA, 1, [(1, b"x" * NO_PINGS.max_frame_bytes)])
            pair.accepting_carrier.edit = lambda data: [huge]
            pair.accepting.tunnel.try_control(b"x")
            async with asyncio.timeout(TIMEOUT_S):
                assert (await pair.dialing.run).reason is CloseReason.PROTOCOL


class TestClosing:
    @pytest.mark.parametrize("closer", ["dialing", "accepting"])
    @virtual_time
    async def test_graceful_close_flushes_and_notifies_the_peer(self, closer: str) -> None:
        async with memory_tunnels(NO_PINGS) as pair:
            near, far = await pair.open()
            this, other = (pair.dialing, pair.accepting) if closer == "dialing" else (pair.accepting, pair.dialing)
            sender, receiver = (near, far) if closer == "dialing" else (far, near)
            for index in range(10):
                sender.try_send(b"%d" % index)
            this.tunnel.close(CloseReason.RETIRED, "generation 2")
            with pytest.raises(TunnelClosedError):
                this.tunnel.try_control(b"x")
            async with asyncio.timeout(TIMEOUT_S):
                assert await this.run == Closed(CloseReason.RETIRED, "generation 2")
                assert await other.run == Closed(CloseReason.RETIRED, "generation 2", by_peer=True)
            received: list[bytes] = []
            with pytest.raises(RouteClosedError) as caught:
                while True:
                    received.append(await asyncio.wait_for(receiver.receive(), TIMEOUT_S))
            assert received == [b"%d" % index for index in range(10)]
            assert caught.value.closed.reason is CloseReason.RETIRED

    @virtual_time
    async def test_graceful_close_waits_for_a_slow_carrier(self) -> None:
        async with memory_tunnels(NO_PINGS) as pair:
            near, far = await pair.open()
            pair.dialing_carrier.flowing.clear()
            for index in range(10):
                near.try_send(b"%d" % index)
            pair.dialing.tunnel.close(CloseReason.RETIRED)
            for _ in range(10):
                await asyncio.sleep(0)
            pair.dialing_carrier.flowing.set()
            received: list[bytes] = []
            with pytest.raises(RouteClosedError) as caught:
                while True:
                    received.append(await asyncio.wait_for(far.receive(), TIMEOUT_S))
            assert received == [b"%d" % index for index in range(10)]
            assert caught.value.closed.reason is CloseReason.RETIRED

    @virtual_time
    async def test_graceful_close_times_out_on_a_blocked_carrier(self) -> None:
        async with memory_tunnels(NO_PINGS) as pair:
            near, _ = await pair.open()
            pair.dialing_carrier.flowing.clear()
            near.try_send(b"x")
            started = asyncio.get_running_loop().time()
            pair.dialing.tunnel.close(CloseReason.RETIRED)
            async with asyncio.timeout(TIMEOUT_S):
                await pair.dialing.run
            assert asyncio.get_running_loop().time() - started < 5 * NO_PINGS.close_timeout_s

    @virtual_time
    async def test_cancelling_run_releases_everything(self) -> None:
        async with memory_tunnels(NO_PINGS) as pair:
            routes = [await pair.open() for _ in range(50)]
            consumers = [asyncio.create_task(near.receive()) for near, _ in routes]
            await asyncio.sleep(0)
            pair.dialing.run.cancel()
            with pytest.raises(asyncio.CancelledError):
                await pair.dialing.run
            results = await asyncio.gather(*consumers, return_exceptions=True)
            assert all(isinstance(result, RouteClosedError) for result in results)
            await pair.dialing.registry.wait_idle(TIMEOUT_S)
            assert_one_close_each(pair.dialing, [near.conn_id for near, _ in routes], CloseReason.SHUTDOWN)
            async with asyncio.timeout(TIMEOUT_S):
                await pair.accepting.run
            await pair.accepting.registry.wait_idle(TIMEOUT_S)
            assert_one_close_each(pair.accepting, [near.conn_id for near, _ in routes], CloseReason.PEER_LOST)

    @virtual_time
    async def test_a_cancelled_handler_reports_a_lost_peer(self) -> None:
        async with memory_tunnels(NO_PINGS) as pair:
            _, far = await pair.open()
            pair.accepting.run.cancel()
            await pair.accepting.registry.wait_idle(TIMEOUT_S)
            assert_one_close_each(pair.accepting, [far.conn_id], CloseReason.PEER_LOST)

    @virtual_time
    async def test_opening_on_an_ended_tunnel_binds_nothing(self) -> None:
        async with memory_tunnels(NO_PINGS) as pair:
            pair.dialing.tunnel.close()
            with pytest.raises(TunnelClosedError):
                await pair.dialing.tunnel.open(b"x")
            pair.dialing.assert_no_leaks()

    @virtual_time
    async def test_silent_peer_is_lost_after_the_pong_timeout(self) -> None:
        config = dataclasses.replace(
            FAST, ping_interval_s=0.02, ping_jitter_s=0.01, health=HealthLimits(pong_timeout_s=0.1)
        )
        async with memory_tunnels(config) as pair:
            near, _ = await pair.open()
            pair.dialing_carrier.edit = lambda data: []
            pair.accepting_carrier.edit = lambda data: []
            async with asyncio.timeout(TIMEOUT_S):
                assert (await pair.dialing.run).reason is CloseReason.PEER_LOST
            assert near.closed is not None and near.closed.reason is CloseReason.PEER_LOST

    @virtual_time
    async def test_blocked_write_degrades_and_then_ends_the_tunnel(self) -> None:
        async with memory_tunnels() as pair:
            pair.dialing_carrier.flowing.clear()
            await until(lambda: Degraded.SEND_STALLED in pair.dialing.tunnel.health.reasons)
            async with asyncio.timeout(TIMEOUT_S):
                assert (await pair.dialing.run).reason is CloseReason.PEER_LOST

    @virtual_time
    async def test_idle_route_stays_open(self) -> None:
        async with memory_tunnels() as pair:
            near, far = await pair.open()
            pings = len(pair.dialing_carrier.written)
            await until(lambda: len(pair.dialing_carrier.written) > pings + 20)
            assert near.closed is None
            far.try_send(b"still here")
            assert await asyncio.wait_for(near.receive(), TIMEOUT_S) == b"still here"


def assert_one_close_each(end: TunnelEnd, conn_ids: list[int], reason: CloseReason) -> None:
    assert {conn_id: [closed.reason for closed in ends] for conn_id, ends in end.closes.items()} == {
        conn_id: [reason] for conn_id in conn_ids
    }


@virtual_time
async def test_dialing_side_enforces_its_connection_limit() -> None:
    async with memory_tunnels(NO_PINGS) as pair:
        pair.dialing.registry.max_connections = 1
        near, _ = await pair.open()
        with pytest.raises(TooManyRoutesError):
            await pair.dialing.tunnel.open(b"x")
        near.close()


@pytest.mark.parametrize(
    ("config_type", "name", "value"),
    [
        (ChannelLimits, "high_items", 0),
        (ChannelLimits, "congested_s", -1),
        (TunnelConfig, "ack_every", 10_000),
        (TunnelConfig, "command_bytes", 1),
        (TunnelConfig, "ping_jitter_s", 100),
    ],
)
def test_inconsistent_limits_are_rejected(config_type: type, name: str, value: int) -> None:
    with pytest.raises(ValueError, match=name):
        config_type(**{name: value})
