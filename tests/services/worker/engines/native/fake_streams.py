"""Run the copier's CUDA code on a CPU, with streams that delay every in-place copy until they are synchronized.

A missing synchronization, or a buffer that is reused too early, then gives wrong bytes. This checks the order of the
calls, not CUDA itself.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from segue_worker.engines.native.copies import CudaLink, PageCopier


class FakeStream(TorchFunctionMode):
    """Queues the copies made inside its `with` block. `waits` counts the calls of `synchronize`."""

    def __init__(self) -> None:
        super().__init__()
        self.queued: list[Callable[[], object]] = []
        self.waits = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        call = partial(function, *args, **kwargs or {})
        if function not in (Tensor.copy_, Tensor.index_copy_, torch.index_select):
            return call()
        self.queued.append(call)
        return args[0]

    def synchronize(self) -> None:
        self.waits += 1
        while self.queued:
            self.queued.pop(0)()


def use_fake_streams(
    copier: PageCopier, monkeypatch: pytest.MonkeyPatch, scratch_bytes: int
) -> tuple[FakeStream, FakeStream]:
    """Switch a copier on the CPU to its CUDA code, and return the streams of captures and of loads."""
    monkeypatch.setattr(torch.cuda, "Stream", lambda device, priority: FakeStream())
    monkeypatch.setattr(torch.cuda, "stream", lambda stream: stream)
    copier._reader, copier._writer = (CudaLink(copier._kv, scratch_bytes) for _ in range(2))
    return copier._reader._stream, copier._writer._stream
