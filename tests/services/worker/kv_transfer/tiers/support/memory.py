"""RAM tiers for tests, and short ways to move objects through them."""

from __future__ import annotations

from typing import Any

from segue.continuation.objects import view_object
from segue_worker.kv_transfer.tiers.base import ExpectedObject, Source, Transfer
from segue_worker.kv_transfer.tiers.local.ram import BorrowedObject, RamTier
from segue_worker.kv_transfer.tiers.ssd.direct_io import aligned_buffer
from segue_worker.kv_transfer.tiers.verification import read_into_ram
from tests.services.worker.kv_transfer.tiers.support.background import TIMEOUT_S
from tests.support.objects import EncodedObject


def new_ram(cap: int = 16 << 20, surplus: int = 4 << 20, **options: Any) -> RamTier:
    return RamTier(aligned_buffer(cap + surplus), cap, **options)


def commit(ram: RamTier, encoded: EncodedObject, timeout_s: float = 0.0) -> BorrowedObject:
    with ram.allocate(encoded.size, timeout_s=timeout_s) as allocation:
        allocation.data[:] = encoded.to_bytes()
        return allocation.commit(encoded.key, view_object(allocation.data))


def read(
    source: Source, expected: ExpectedObject, timeout_s: float = TIMEOUT_S, transfer: Transfer | None = None
) -> bytes:
    """Return an object's verified bytes."""
    with read_into_ram(source, expected, new_ram(expected.size), timeout_s=timeout_s, transfer=transfer) as borrowed:
        return bytes(borrowed.view.data)


def delivers(source: Source, encoded: EncodedObject, expected: ExpectedObject) -> bool:
    """Compare outside an assert, where pytest would spend minutes on the difference of this many bytes."""
    return read(source, expected) == encoded.to_bytes()
