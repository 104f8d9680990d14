"""What the driver can change about a rank's copies. The model runner sets these variables before the first copy."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from paper_races import RaceDetector

detector: RaceDetector | None = None
moves_bytes = True


class _CopierWithoutBytes:
    """Prepares each piece of a copy as `CudaCopier` does, but leaves out the GPU's kernel and DMA."""

    def __init__(self, copier: Any) -> None:
        self._copier = copier
        self.wait = copier.wait

    def gather(self, *args: Any) -> None:
        for _ in self._copier._pieces(*args):
            pass

    scatter = gather


def patch(rank_cache: Any) -> None:
    """Make the class `RankCache` follow this module's variables. Its self-test always moves bytes."""
    original = rank_cache.copy

    def copy(self: Any, copier: Any, memory: Any, copy: Any) -> None:
        with detector.copying(copy) if detector else nullcontext():
            original(self, copier if moves_bytes else _CopierWithoutBytes(copier), memory, copy)

    rank_cache.copy = copy
