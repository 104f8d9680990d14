"""The hash functions and byte encodings behind chunk, model and tenant ids.

H(domain, fields...) is BLAKE3-256 in derive-key mode with the context `"segue v1 " + domain`. Each field is preceded by
its length as a u32, so ("ab", "c") and ("a", "bc") hash differently. Integers are u64, strings are UTF-8, hashes are
their 32 raw bytes, and token ids are u32. All numbers are little-endian. Fields carry no type tag, because the domain
and position determine the type. APIs, messages and keys write ids as lowercase hex.

Frozen (stored caches depend on it): the context prefix, the domain names and the field encoding.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Literal

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from segue.continuation.errors import IdentityError
from segue.token_ids import TokenIds

if TYPE_CHECKING:
    from collections.abc import Buffer

CONTEXT_PREFIX = "segue v1 "
HASH_BYTES = 32
MAX_TOKEN_ID = 2**31 - 1  # Ids are stored as int32 and hashed as u32, which agree up to this value.

Domain = Literal["weights", "fingerprint", "root", "chunk", "owner", "image", "cache salt", "cache version"]
Field = str | int | bytes | memoryview
Tokens = Sequence[int] | npt.NDArray[np.integer]

# Every chunk hash begins with the same context and the length of its first field, the parent's hash. This hasher has
# been fed both, and `chunk_digests` continues from copies of it.
_CHUNK_HASHER = blake3(HASH_BYTES.to_bytes(4, "little"), derive_key_context=CONTEXT_PREFIX + "chunk")


def derive(domain: Domain, *fields: Field) -> bytes:
    """Return H(domain, fields...) as 32 raw bytes.

    Raises:
        IdentityError: If an integer does not fit u64, a field is 4 GiB or larger, or a type is unsupported.
    """
    hasher = blake3(derive_key_context=CONTEXT_PREFIX + domain)
    for field in fields:
        encoded = _encode(field)
        hasher.update(len(encoded).to_bytes(4, "little"))
        hasher.update(encoded)
    return hasher.digest()


def chunk_digests(parent: bytes, packed: bytes, size: int) -> Iterator[bytes]:
    """Yield H("chunk", previous digest, piece) for each whole piece of `size` bytes, beginning with `parent`.

    `packed` has token ids from `pack_tokens`, so `size` is 1,024 for chunks of 256 tokens. Any rest is ignored.

    This equals repeated calls of `derive` and takes half as long. Routers, workers and the catalog run it over
    the whole prompt.
    """
    length = size.to_bytes(4, "little")
    for offset in range(0, len(packed) - size + 1, size):
        parent = _CHUNK_HASHER.copy().update(parent + length + packed[offset : offset + size]).digest()
        yield parent


def sibling_digests(parent: bytes, packed: bytes, sizes: Iterable[int]) -> list[bytes]:
    """Return H("chunk", parent, the first `size` bytes of `packed`) for each of the `sizes`."""
    return [_CHUNK_HASHER.copy().update(parent + size.to_bytes(4, "little") + packed[:size]).digest() for size in sizes]


def _encode(field: Field) -> bytes | memoryview:
    if isinstance(field, bytes):
        encoded: bytes | memoryview = field
    elif isinstance(field, str):
        encoded = field.encode()
    elif isinstance(field, memoryview):
        encoded = field.cast("B")
    elif isinstance(field, int) and not isinstance(field, bool):
        if not 0 <= field < 2**64:
            raise IdentityError(f"integer field {field} does not fit u64: ids take integers in [0, 2^64)")
        return field.to_bytes(8, "little")
    else:
        raise IdentityError(f"field of type {type(field).__name__} has no encoding: pass str, int or bytes")
    if len(encoded) >= 2**32:
        raise IdentityError(f"field of {len(encoded)} bytes does not fit its u32 length: hash it first")
    return encoded


def to_raw(text: str, label: str, size: int = HASH_BYTES) -> bytes:
    """Validate and decode a hex id of `size` bytes. `label` names the id in the error message.

    Raises:
        IdentityError: If the text is not exactly `2 * size` lowercase hex digits.
    """
    if not isinstance(text, str) or len(text) != 2 * size or text.strip("0123456789abcdef"):
        raise IdentityError(f"{label} is {text!r}: expected {2 * size} lowercase hex digits")
    return bytes.fromhex(text)


def pack_tokens(tokens: Tokens) -> bytes:
    """Encode token ids as little-endian u32, which gives the same bytes as an int32 tensor.

    Raises:
        IdentityError: If `tokens` is not a sequence of integers in [0, 2^31).
    """
    if isinstance(tokens, (bytes, bytearray, memoryview, str)):
        raise IdentityError(f"tokens are {type(tokens).__name__}: pass the ids as a sequence of integers")
    if isinstance(tokens, np.ndarray):
        return _pack_array(tokens)
    try:
        encoded = TokenIds(tokens).data
    except (TypeError, OverflowError) as error:
        raise IdentityError(f"token ids must be integers in [0, 2^31): {error}") from error
    # Test the top bit of each id without numpy. numpy releases the GIL, and regaining it from a busy compute thread
    # takes longer than the rest of this function.
    top_bytes = encoded[3::4]  # The most significant byte of each id. A byte is ASCII if its top bit is 0.
    if not top_bytes.isascii():
        raise IdentityError(f"token id {_max_token_id(encoded)} is above {MAX_TOKEN_ID}: objects store ids as int32")
    return encoded


def _max_token_id(encoded: bytes) -> int:
    return int(np.frombuffer(encoded, dtype="<u4").max())


def _pack_array(tokens: npt.NDArray[np.integer]) -> bytes:
    if tokens.ndim != 1 or tokens.dtype.kind not in "iu":
        raise IdentityError(f"tokens are {tokens.dtype}{list(tokens.shape)}: expected a one-dimensional integer array")
    if tokens.size and not (int(tokens.min()) >= 0 and int(tokens.max()) <= MAX_TOKEN_ID):
        raise IdentityError(f"token ids span [{tokens.min()}, {tokens.max()}]: expected [0, {MAX_TOKEN_ID}]")
    return tokens.astype("<u4").tobytes()


def content_id(*parts: "Buffer") -> str:
    """Return the hex BLAKE3-256 of the concatenated parts, which identifies an object's or tensor's exact bytes.

    Each part must be C-contiguous. The GIL is released while large parts are hashed.
    """
    return content_id_of(parts)


def content_id_of(parts: "Iterable[Buffer]") -> str:
    """Return the `content_id` of a stream of parts, such as the blocks of a file."""
    hasher = blake3()
    for part in parts:
        hasher.update(part)
    return hasher.hexdigest()
