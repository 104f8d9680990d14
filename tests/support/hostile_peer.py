"""Send invalid tunnel frames and messages to a service, and check that it counts each one and changes no state."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import grpc

from segue.contracts.v1 import tunnel_pb2
from segue.tunnel import (
    CarrierLostError,
    CloseReason,
    Counters,
    FrameKind,
    Route,
    RouteClosedError,
    Tunnel,
    TunnelConfig,
)
from segue.tunnel.frames import checksum, decode, encode, encode_close
from segue.tunnel.grpc_carrier import dial
from tests.libs.tunnel.support.callbacks import callback_failures

TIMEOUT_S = 60.0

# Encoded protobuf messages. A close has its reason in field 1.
_CLOSE_REASON_1 = b"\x08\x01"
_CLOSE_REASON_99 = b"\x08\x63"
_STRING_IN_FIELD_1 = b"\x0a\x01x"


@dataclass(frozen=True)
class Attack:
    """One invalid input, and the counters that it must increase by one each."""

    name: str
    send: Callable[[], Awaitable[object]]
    counters: Sequence[str]


async def assert_rejected(
    attacks: Sequence[Attack],
    rng: random.Random,
    read_counters: Callable[[], Counter[str]],
    read_state: Callable[[], object],
) -> None:
    """Send the attacks in random order. After each, only its counters may have grown and the state must be intact."""
    expected = read_counters()
    state = read_state()
    for attack in rng.sample(attacks, len(attacks)):
        deadline = time.monotonic() + TIMEOUT_S
        with callback_failures() as failures:
            async with asyncio.timeout(TIMEOUT_S):
                await attack.send()
            expected.update(attack.counters)
            while (read_counters() < expected or read_state() != state) and time.monotonic() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        assert not failures.called, attack.name
        assert read_counters() == expected, attack.name
        assert read_state() == state, attack.name


def prefixed(prefix: str, counts: Mapping[str, int]) -> Counter[str]:
    """Return the counts with keys of the form `prefix/reason`."""
    return Counter({f"{prefix}/{reason}": count for reason, count in counts.items()})


def tunnel_counters(counters: Counters) -> Counter[str]:
    """Return the tunnel layer's counts of closed tunnels."""
    return prefixed("tunnel", counters.tunnels_closed)


def garbage(rng: random.Random) -> bytes:
    """Return bytes that are not a valid protobuf message."""
    return b"\xff" * 12 + rng.randbytes(rng.randrange(200))


def truncated(message: bytes, rng: random.Random) -> bytes:
    return message[: -rng.randrange(1, 8)]


def future_message(rng: random.Random) -> bytes:
    """Return a valid protobuf message that has only the unknown field number 1000."""
    body = rng.randbytes(rng.randrange(1, 60))
    return b"\xc2\x3e" + bytes([len(body)]) + body


async def send_control(tunnel: Tunnel, payload: bytes) -> None:
    tunnel.try_control(payload)


async def send_on_route(route: Route, payload: bytes) -> None:
    route.try_send(payload)


async def send_on_new_route(tunnel: Tunnel, payload: bytes) -> None:
    """Open a route with `payload` and wait for the service to close it."""
    route = await tunnel.open(payload)
    with suppress(RouteClosedError):
        while True:
            await route.receive()


def frame_attacks(
    channel: grpc.aio.Channel, service: str, rng: random.Random, extra_counters: Sequence[str] = ()
) -> list[Attack]:
    """Return attacks that each open a tunnel and send one invalid frame, which must close that tunnel."""
    limits = TunnelConfig()
    data = _frame(FrameKind.DATA, [(0, rng.randbytes(64))])
    flipped = bytearray(data)
    flipped[-1 - rng.randrange(32)] ^= 1 << rng.randrange(8)

    def corrupt(name: str, reason: str, frame: bytes, valid_frames: int = 1) -> Attack:
        async def send() -> None:
            assert f"corrupt frame ({reason})" in await _send_frame(channel, service, frame, valid_frames), name

        return Attack(name, send, ("tunnel/corrupt", *extra_counters))

    def violation(name: str, frame: bytes) -> Attack:
        return Attack(
            name, partial(_send_frame, channel, service, frame, valid_frames=1), ("tunnel/protocol", *extra_counters)
        )

    return [
        corrupt("garbage", "undecodable", garbage(rng), valid_frames=0),
        corrupt("truncated frame", "undecodable", truncated(data, rng)),
        corrupt("flipped bit", "checksum", bytes(flipped)),
        corrupt("wrong checksum", "checksum", _frame(FrameKind.DATA, [(0, b"x")], crc32=rng.randrange(1, 1 << 31))),
        corrupt("data without items", "shape", _frame(FrameKind.DATA, [])),
        corrupt("short ping", "shape", _frame(FrameKind.PING, [(0, bytes(7))])),
        corrupt("ping on a route", "shape", _frame(FrameKind.PING, [(5, bytes(8))])),
        corrupt("two acks", "shape", _frame(FrameKind.ACK, [(0, bytes(8))] * 2)),
        corrupt("pong without a nonce", "shape", _frame(FrameKind.PONG, [])),
        corrupt("ping with a close", "shape", encode(FrameKind.PING, 2, [(0, bytes(8))], [(7, _CLOSE_REASON_1)])),
        corrupt("close without a reason", "shape", _close(7, b"")),
        corrupt("data labelled as close", "shape", _close(7, _STRING_IN_FIELD_1)),
        corrupt("unknown close reason", "shape", _close(7, _CLOSE_REASON_99)),
        corrupt("unknown kind", "kind", _frame(rng.randrange(6, 1 << 20), [(0, b"x")])),
        corrupt("unset kind", "kind", _frame(0, [(0, b"x")])),
        corrupt("missing first frame", "gap", data, valid_frames=0),
        corrupt("skipped frames", "gap", _ping(4 + rng.randrange(1 << 30)), valid_frames=2),
        corrupt("repeated frame", "replay", _ping(1)),
        corrupt("replayed old frame", "replay", _ping(rng.randrange(1, 5)), valid_frames=5),
        corrupt("replayed close", "replay", _close(0, encode_close(CloseReason.SHUTDOWN, ""), 1)),
        corrupt("sequence number zero", "replay", _ping(0), valid_frames=0),
        violation("too many items", _frame(FrameKind.DATA, [(0, b"x")] * (limits.max_items + 1))),
        violation("oversized frame", _frame(FrameKind.DATA, [(0, bytes(limits.max_frame_bytes))])),
        violation("ack of an unsent frame", _frame(FrameKind.ACK, [(0, b"\xff" * 8)])),
    ]


def _frame(kind: int, items: Sequence[tuple[int, bytes]], seq: int = 2, crc32: int | None = None) -> bytes:
    """Encode any frame. `items` are (conn_id, payload), and the default `seq` follows one valid frame."""
    return tunnel_pb2.Frame(
        kind=kind,  # type: ignore[arg-type]
        seq=seq,
        crc32=checksum(items) if crc32 is None else crc32,
        items=[tunnel_pb2.Item(conn_id=route_id, payload=payload) for route_id, payload in items],
    ).SerializeToString()


def _close(route_id: int, payload: bytes, seq: int = 2) -> bytes:
    return encode(FrameKind.DATA, seq, [], [(route_id, payload)])


def _ping(seq: int) -> bytes:
    return _frame(FrameKind.PING, [(0, bytes(8))], seq)


async def _send_frame(channel: grpc.aio.Channel, service: str, frame: bytes, valid_frames: int) -> str:
    """Send some valid pings and then `frame` on a new tunnel, and return the service's reason for closing it."""
    carrier = dial(channel, "hostile", service)
    limits = TunnelConfig()
    detail = ""
    try:
        with suppress(CarrierLostError):
            for seq in range(1, valid_frames + 1):
                await carrier.write(_ping(seq))
            await carrier.write(frame)
        while (data := await carrier.read()) is not None:
            reply = decode(data, limits.max_frame_bytes, limits.max_items)
            if reply.closes:
                detail = reply.closes[0][1].detail
    except CarrierLostError as error:
        return detail or str(error)
    finally:
        carrier.cancel()
    return detail
