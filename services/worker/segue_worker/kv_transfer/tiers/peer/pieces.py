"""Serializes `FetchChunkResponse` with one copy of its data, and parses it with none.

protobuf's own code copies the data three times and twice. Fields may come in any order on the wire, so `data` is put
first, where it is easy to find. Any other client can still read the message.
"""

from __future__ import annotations

from segue.contracts.v1 import worker_pb2 as pb

PIECE_BYTES = 1 << 20

_LENGTH_DELIMITED = 2
_DATA_TAG = bytes([pb.FetchChunkResponse.DATA_FIELD_NUMBER << 3 | _LENGTH_DELIMITED])
_MAX_VARINT_BYTES = 5


def encode_piece(data: memoryview, offset: int, size: int, content_id: str) -> bytes:
    """Return the serialized response for the bytes at `offset` of an object of `size` bytes."""
    varint = bytearray()
    rest = data.nbytes
    while rest >= 0x80:
        varint.append(rest & 0x7F | 0x80)
        rest >>= 7
    varint.append(rest)
    others = pb.FetchChunkResponse(offset=offset, size=size, content_id=content_id)
    return b"".join((_DATA_TAG, varint, data, others.SerializeToString()))


def decode_piece(response: bytes) -> tuple[pb.FetchChunkResponse, memoryview]:
    """Return a response, of which only the other fields count, and its data. May raise `DecodeError`."""
    if response.startswith(_DATA_TAG):
        length = 0
        for index, byte in enumerate(response[1 : 1 + _MAX_VARINT_BYTES]):
            length |= (byte & 0x7F) << 7 * index
            if byte < 0x80:
                start = index + 2
                end = start + length
                if end <= len(response):
                    return pb.FetchChunkResponse.FromString(response[end:]), memoryview(response)[start:end]
                break
    piece = pb.FetchChunkResponse.FromString(response)
    return piece, memoryview(piece.data)
