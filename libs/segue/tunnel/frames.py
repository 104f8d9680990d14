"""Encode and validate tunnel frames (`segue.v1.Frame`).

A payload is one message of a route, and an item is a payload with the `conn_id` of its route. The id `CONTROL`
addresses the tunnel itself, whose payloads are messages such as heartbeats. Each kind of frame must have a certain
shape:

    DATA         Any items, and then any closes, but not neither. A close is an item that ends its route or the tunnel.
    ACK          One CONTROL item of 8 bytes: the sequence number up to which frames have arrived.
    PING, PONG   One CONTROL item of 8 bytes: a random nonce, which the pong repeats.

A data frame holds a whole batch of items, because most of a frame's cost is gRPC's and does not depend on its size.

The checksum covers only the items and closes. Damage to the sequence number is caught by the reader's sequence check,
and damage to the kind by the shape. `decode` validates the whole frame first, so no part of a corrupt frame is
delivered.
"""

import struct
import zlib
from collections.abc import Sequence
from typing import NamedTuple

from google.protobuf.message import DecodeError

from segue.contracts.v1 import tunnel_pb2

from .errors import Closed, CloseReason, CorruptFrameError, FrameKind, ProtocolError

# (conn_id, payload)
Item = tuple[int, bytes]

# The conn_id that addresses the tunnel itself instead of a route.
CONTROL = 0
# Upper bounds on protobuf's encoding overhead per item and per frame, in bytes.
ITEM_OVERHEAD = 32
FRAME_OVERHEAD = 32
NONCE_BYTES = 8
MAX_DETAIL = 1024

_HEAD = struct.Struct("<QI")  # An item's conn_id and payload length, as they enter the checksum.
_U64 = struct.Struct("<Q")
_KINDS: dict[int, FrameKind] = {int(kind): kind for kind in FrameKind}
# Enum member lookup is slow enough to matter once per frame.
_DATA = FrameKind.DATA
_REASONS: frozenset[int] = frozenset(CloseReason)


class Frame(NamedTuple):
    """A decoded frame with a valid checksum and shape."""

    kind: FrameKind
    seq: int
    items: list[Item]
    closes: list[tuple[int, Closed]]  # By conn_id.

    @property
    def control_payload(self) -> bytes:
        """The only payload of an acknowledgement, a ping or a pong."""
        _, payload = self.items[0]
        return payload


def checksum(items: Sequence[Item], closes: Sequence[Item] = ()) -> int:
    """Return the CRC-32 that tunnel.proto defines for `Frame.crc32`."""
    pieces: list[bytes] = []
    for conn_id, payload in (*items, *closes):
        pieces.append(_HEAD.pack(conn_id, len(payload)))
        pieces.append(payload)
    # Items are mostly small, so one call on a joined copy is faster than two calls per item. The number of closes is
    # the CRC's initial value, so that an item cannot pass for a close, or a close for an item.
    return zlib.crc32(b"".join(pieces), len(closes))


def encode(kind: FrameKind, seq: int, items: Sequence[Item], closes: Sequence[Item] = ()) -> bytes:
    """Serialize a frame. The caller is responsible for the size limits."""
    frame = tunnel_pb2.Frame(kind=kind, seq=seq, crc32=checksum(items, closes))  # type: ignore[arg-type]
    # Build the items in place, because protobuf copies items that are passed to the constructor.
    add = frame.items.add
    for conn_id, payload in items:
        item = add()
        item.conn_id = conn_id
        item.payload = payload
    for conn_id, payload in closes:
        frame.closes.add(conn_id=conn_id, payload=payload)
    return frame.SerializeToString()


def decode(data: bytes, max_frame_bytes: int, max_items: int) -> Frame:
    """Parse and validate a frame.

    Raises:
        CorruptFrameError: If it cannot be parsed, or its kind, checksum or shape is invalid.
        ProtocolError: If it exceeds `max_frame_bytes` or `max_items`.
    """
    if len(data) > max_frame_bytes:
        raise ProtocolError(f"frame of {len(data)} bytes exceeds the limit of {max_frame_bytes}")
    try:
        message = tunnel_pb2.Frame.FromString(data)
    except DecodeError as error:
        raise CorruptFrameError("undecodable", f"{len(data)} bytes are not a valid frame: {error}") from None
    kind = _KINDS.get(message.kind)
    if kind is None:
        raise CorruptFrameError("kind", f"unknown frame kind {message.kind}")
    items = [(item.conn_id, item.payload) for item in message.items]
    closes = [(item.conn_id, item.payload) for item in message.closes]
    if len(items) + len(closes) > max_items:
        raise ProtocolError(f"frame of {len(items) + len(closes)} items exceeds the limit of {max_items}")
    actual = checksum(items, closes)
    if actual != message.crc32:
        raise CorruptFrameError("checksum", f"expected {message.crc32:08x}, computed {actual:08x}")
    if kind is _DATA:
        if not items and not closes:
            raise CorruptFrameError("shape", "data frame without items")
    elif closes or not _is_one_control_item(items):
        raise CorruptFrameError("shape", f"{kind.name.lower()} frame needs one control item of {NONCE_BYTES} bytes")
    return Frame(kind, message.seq, items, [(conn_id, decode_close(payload)) for conn_id, payload in closes])


def _is_one_control_item(items: Sequence[Item]) -> bool:
    """Return whether the items are those of an acknowledgement, a ping or a pong."""
    if len(items) != 1:
        return False
    conn_id, payload = items[0]
    return conn_id == CONTROL and len(payload) == NONCE_BYTES


def encode_close(reason: CloseReason, detail: str = "") -> bytes:
    """Serialize the payload of a close item, truncating `detail` to MAX_DETAIL characters."""
    return tunnel_pb2.Close(reason=int(reason), detail=detail[:MAX_DETAIL]).SerializeToString()  # type: ignore[arg-type]


def decode_close(payload: bytes) -> Closed:
    """Parse the payload of a close item. Raises CorruptFrameError unless it has a known reason."""
    try:
        message = tunnel_pb2.Close.FromString(payload)
    except DecodeError as error:
        raise CorruptFrameError("shape", f"undecodable close: {error}") from None
    if message.reason not in _REASONS:
        raise CorruptFrameError("shape", f"close with unknown reason {message.reason}")
    return Closed(CloseReason(message.reason), message.detail, by_peer=True)


def encode_u64(value: int) -> bytes:
    """Serialize the payload of an acknowledgement or ping."""
    return _U64.pack(value)


def decode_u64(payload: bytes) -> int:
    """Parse the 8-byte payload of an acknowledgement or ping."""
    (value,) = _U64.unpack(payload)
    return int(value)


def payload_limit(max_frame_bytes: int) -> int:
    """Return the size of the largest payload that fits in one frame."""
    return max_frame_bytes - FRAME_OVERHEAD - ITEM_OVERHEAD
