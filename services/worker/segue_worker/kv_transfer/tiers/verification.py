"""Reads a KV cache object from the SSD, a peer or S3 into the RAM tier, and verifies it there.

`read_into_ram` is the only way for stored bytes to enter RAM.

The checks cover the header, the BLAKE3 hash of all bytes and the token ids. They run once, when the bytes enter RAM.
Later readers compare only the token ids with their own prompt.
"""

from __future__ import annotations

import logging
from contextlib import nullcontext

from segue.continuation.errors import ObjectError, TokenMismatchError
from segue.continuation.hashing import Tokens, pack_tokens
from segue.continuation.object_format import TOKENS_TENSOR
from segue.continuation.objects import ObjectView, open_object
from segue_worker.kv_transfer.tiers.base import ExpectedObject, Source, Transfer
from segue_worker.kv_transfer.tiers.errors import SizeMismatchError
from segue_worker.kv_transfer.tiers.local.ram import BorrowedObject, RamTier
from segue_worker.read_cost import TimedRead

_LOG = logging.getLogger(__name__)


def read_into_ram(
    source: Source, expected: ExpectedObject, ram: RamTier, *, timeout_s: float, transfer: Transfer | None = None
) -> BorrowedObject:
    """Read an object, check that it is the expected one, and store it in `ram`. The caller must release it.

    Raises:
        TierError: If the source cannot deliver the bytes, or RAM has no space for them.
        ObjectError: If a check fails. Like a `SizeMismatchError`, this is logged and passed to `Source.reject`.
    """
    key = expected.key
    transfer = transfer or Transfer()

    def received() -> int:
        return min(transfer.progress.size, expected.size)

    with (
        ram.allocate(expected.size, timeout_s=timeout_s) as allocation,  # Freed on exit, unless it is committed.
        # The tier's meter times the read. It follows the progress, so that even a cancelled read shows the speed.
        nullcontext(TimedRead(received)) if transfer.background else source.meter.reading(received) as read,
    ):
        try:
            # A peer may deliver any copy of the object, and the returned key has that copy's content id.
            key = source.read_into(key, allocation.data, timeout_s=timeout_s, transfer=transfer)
            view = open_object(
                allocation.data,
                metadata=expected.metadata,
                group=expected.group,
                content=key.content_id,
                tokens=expected.tokens,
            )
        except (ObjectError, SizeMismatchError) as error:
            _LOG.warning("corrupt object %s in the %s tier: %s", key.text, source.kind.value, error)
            source.reject(key, error)
            raise
        read.bytes = view.data.nbytes  # This marks the read as successful for the meter.
        return allocation.commit(key, view)


def check_tokens(view: ObjectView, tokens: Tokens) -> None:
    """Raise `TokenMismatchError` unless the object holds exactly these token ids."""
    if view.raw(TOKENS_TENSOR) != pack_tokens(tokens):
        raise TokenMismatchError(f"object {view.metadata.hash} does not match the prompt's token ids: recompute it")
