"""Move `TokenIds` into and out of a message's `repeated fixed32 tokens` field without unpacking them.

On the wire, such a field is a tag, a length and the same bytes as `TokenIds.data`
(https://protobuf.dev/programming-guides/encoding/#packed). Tools such as grpcurl still see a list of numbers.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from google.protobuf.message import Message

from segue.token_ids import TokenIds

_LENGTH_DELIMITED = 2


def read_tokens(field: Any) -> TokenIds:
    """Return the ids in a repeated field, such as `request.tokens`."""
    return TokenIds.from_bytes(np.asarray(field, dtype="<u4").tobytes())


def append_tokens(message: Message, ids: TokenIds) -> None:
    """Append ids to `message.tokens`, by encoding them as that field and merging the bytes into the message.

    The field's own `extend` takes a hundred times as long.
    """
    tag = message.DESCRIPTOR.fields_by_name["tokens"].number << 3 | _LENGTH_DELIMITED
    message.MergeFromString(_varint(tag) + _varint(len(ids.data)) + ids.data)


def _varint(value: int) -> bytes:
    """Encode a protobuf varint: 7 bits per byte, lowest first, with the top bit set in all bytes but the last."""
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)
