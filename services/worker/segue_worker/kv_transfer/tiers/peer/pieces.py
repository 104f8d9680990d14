"""Encodes and decodes the messages in which workers send KV cache objects to each other, with few copies.

An object travels as a stream of `FetchChunkResponse`s, each with a piece of up to 1 MiB in its `data` field. protobuf's
own code would copy that data three times to serialize it and twice to parse it. This module copies it once to serialize
it, and never to parse it. Fields may come in any order on the wire, so `data` goes first, where it is easy to find:

    | tag of `data` (1 byte) | length (a varint) | the piece | the other fields, serialized by protobuf |

That is still a valid message for any other client.
"""

from __future__ import annotations

from segue.contracts.v1 import worker_pb2 as pb

PIECE_BYTES = 1 << 20

_LENGTH_DELIMITED = 2
_DATA_TAG = bytes([pb.FetchChunkResponse.DATA_FIELD_NUMBER << 3 | _LENGTH_DELIMITED])
_MAX_VARINT_BYTES = 5
# A varint holds seven bits of a number in each byte, lowest first. The eighth bit says that another byte follows.
# For example, 300 = 44 + 2 * 128 becomes the two bytes (0x80 | 44) and 2.
_VALUE_BITS = 7
_VALUE_MASK = 0x7F
_MORE_FOLLOWS = 0x80


def encode_piece(data: memoryview, offset: int, size: int, content_id: str) -> bytes:
    """Return the serialized response for the bytes at `offset` of an object of `size` bytes."""
    varint = bytearray()
    rest = data.nbytes
    while rest > _VALUE_MASK:
        varint.append((rest & _VALUE_MASK) | _MORE_FOLLOWS)
        rest >>= _VALUE_BITS
    varint.append(rest)

    others = pb.FetchChunkResponse(offset=offset, size=size, content_id=content_id)
    return b"".join((_DATA_TAG, varint, data, others.SerializeToString()))


def decode_piece(response: bytes) -> tuple[pb.FetchChunkResponse, memoryview]:
    """Return a response's fields other than `data`, and a view of its data.

    Raises:
        DecodeError: If the response is malformed.
    """
    if response.startswith(_DATA_TAG):
        length = 0
        for index, byte in enumerate(response[len(_DATA_TAG) : len(_DATA_TAG) + _MAX_VARINT_BYTES]):
            length |= (byte & _VALUE_MASK) << (_VALUE_BITS * index)
            if byte & _MORE_FOLLOWS:
                continue
            start = len(_DATA_TAG) + index + 1
            end = start + length
            if end <= len(response):
                return pb.FetchChunkResponse.FromString(response[end:]), memoryview(response)[start:end]
            break

    # The fields are in another order, or the message is malformed. protobuf's parser handles both.
    piece = pb.FetchChunkResponse.FromString(response)
    return piece, memoryview(piece.data)
