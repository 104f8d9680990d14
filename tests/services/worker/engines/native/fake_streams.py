"""Run the KV cache's CUDA code on a CPU, with streams that delay every in-place copy until they are synchronized.

A missing synchronization, or a buffer that is reused too early, then gives wrong bytes. This checks the order of the
calls, not CUDA itself.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import pytest
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from segue_worker.engines.native.attention.kv_cache import KVCache


class FakeStream(TorchFunctionMode):
    """Queues the copies made inside its `with` block. `waits` counts the calls of `synchronize`."""

    def __init__(self) -> None:
        super().__init__()
        self.queued: list[Callable[[], object]] = []
        self.waits = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        call = partial(function, *args, **kwargs or {})
        if function not in (Tensor.copy_, Tensor.index_copy_, Tensor.__setitem__):
            return call()
        self.queued.append(call)
        return args[0]

    def synchronize(self) -> None:
        self.waits += 1
        while self.queued:
            self.queued.pop(0)()


class Streams(NamedTuple):
    read: FakeStream
    write: FakeStream
    compute: FakeStream


def use_fake_streams(kv: KVCache, monkeypatch: pytest.MonkeyPatch) -> Streams:
    """Switch a cache on the CPU to its CUDA code."""
    streams = Streams(FakeStream(), FakeStream(), FakeStream())
    kv._read_stream, kv._write_stream, kv._arrays = streams.read, streams.write, {}
    monkeypatch.setattr(torch.cuda, "stream", lambda stream: stream)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: streams.compute)
    return streams
