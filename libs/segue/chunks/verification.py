"""Read a KV cache object from a tier and verify it before it is copied to the device.

The first read checks the header, the BLAKE3 hash of all bytes and the token ids. The RAM and SSD tiers remember which
objects passed, so later reads of unchanged bytes skip the hash and compare only the header and the token ids.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from segue.chunks.tiers.base import ExpectedObject, ObjectBuffer, Source, Transfer
from segue.continuation.errors import ObjectError, SwappedObjectError, TokenMismatchError
from segue.continuation.hashing import Tokens, pack_tokens
from segue.continuation.object_format import TOKENS_TENSOR
from segue.continuation.objects import ObjectView, open_object, view_object


@dataclass(frozen=True, slots=True)
class VerifiedObject:
    """A checked object, which the caller must release.

    Attributes:
        view: Zero-copy access to the tensors.
        buffer: The bytes behind the view.
        hashed: Whether this read hashed the bytes, as opposed to relying on an earlier read.
    """

    view: ObjectView
    buffer: ObjectBuffer
    hashed: bool

    def release(self) -> None:
        """Close the view and return the buffer to its tier."""
        with suppress(BufferError):  # An array still references the bytes, which are freed along with it.
            self.view.release()
        self.buffer.release()


def open_verified(
    source: Source, expected: ExpectedObject, *, timeout_s: float, abort: Transfer | None = None
) -> VerifiedObject:
    """Read an object and check that it is the expected one.

    Only reads that hash the bytes update the tier's cost estimate. Repeated reads come from the page cache and would
    make the tier look faster than it is.

    Raises:
        TierError: If the tier cannot deliver the bytes.
        ObjectError: If a check fails. Corrupt bytes are first reported through `Source.reject`.
    """
    with source.meter.reading() as read:
        opened = _open(source, expected, timeout_s, abort)
        if opened.hashed:
            read.bytes = opened.view.data.nbytes
    return opened


def _open(source: Source, expected: ExpectedObject, timeout_s: float, abort: Transfer | None) -> VerifiedObject:
    buffer = source.get(expected.key, expected.size, timeout_s=timeout_s, abort=abort)
    hashed = not buffer.verified
    try:
        view = _check_fully(buffer, expected) if hashed else _check_identity(buffer, expected)
    except ObjectError as error:
        buffer.release()
        # If previously verified bytes disagree with the prompt, the request is wrong and the object is intact.
        if hashed or not isinstance(error, TokenMismatchError):
            source.reject(expected.key, error)
        raise
    except BaseException:
        buffer.release()
        raise
    return VerifiedObject(view, buffer, hashed)


def check_tokens(view: ObjectView, tokens: Tokens) -> None:
    """Raises TokenMismatchError unless the object holds exactly these token ids."""
    if view.raw(TOKENS_TENSOR) != pack_tokens(tokens):
        raise TokenMismatchError(f"object {view.metadata.hash} does not match the prompt's token ids: recompute it")


def _check_fully(buffer: ObjectBuffer, expected: ExpectedObject) -> ObjectView:
    view = open_object(
        buffer.data, metadata=expected.metadata, group=expected.group, content=expected.content, tokens=expected.tokens
    )
    buffer.mark_verified()
    return view


def _check_identity(buffer: ObjectBuffer, expected: ExpectedObject) -> ObjectView:
    view = view_object(buffer.data)
    try:
        if view.metadata != expected.metadata or view.group != expected.group:
            raise SwappedObjectError(
                f"object is {view.metadata}, expected {expected.metadata}: discard it and recompute"
            )
        check_tokens(view, expected.tokens)
    except BaseException:
        view.release()
        raise
    return view
