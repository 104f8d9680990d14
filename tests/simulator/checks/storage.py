"""Checks that the simulated catalog lists a chunk only after the chunk was stored."""

from __future__ import annotations

from tests.simulator.checks.invariants import Invariant
from tests.simulator.core.schedule import OBJECT_STORE
from tests.simulator.core.storage import Storage


class DurabilityChecker:
    """Compares the catalog with storage whenever the catalog has changed. Copies that a fault deleted are exempt."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._checked_revision = 0

    def check(self) -> None:
        storage = self._storage
        if self._checked_revision == storage.catalog.revision:
            return
        self._checked_revision = storage.catalog.revision
        for chunk_hash in storage.catalog.chunks:
            if chunk_hash not in storage.durable[OBJECT_STORE] and (OBJECT_STORE, chunk_hash) not in storage.deleted:
                raise Invariant.DURABILITY.violated(f"chunk {chunk_hash[:12]} is listed but not in the object store")
