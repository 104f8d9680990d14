"""Bounds on the memory and CPU time that requests may use (README.md, "Limits").

Memory that a request keeps is reserved from one `MemoryBudget`. Scratch memory, which for the tokenizer is over a
hundred times its input, is bounded by running large parsing, rendering and tokenizing steps one at a time (`offload`).
"""

from __future__ import annotations

import asyncio
import ctypes
import platform
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TypeVar

from segue_ingress.errors import ApiError, bad_request, overloaded

T = TypeVar("T")

BYTES_PER_TOKEN = 64  # a Python int, its list slot and the protobuf copies
_SMALL_REQUEST_BYTES = 1 << 20
_M_MMAP_THRESHOLD = -3  # malloc.h

# The prompt thread. The default executor has many threads, and its DNS lookups must not queue behind prompts.
# A request queues one step at a time, so `max_requests` bounds the steps that wait.
_EXECUTOR = ThreadPoolExecutor(max_workers=1, thread_name_prefix="prompt")


def pin_mmap_threshold() -> None:
    """Make glibc return large buffers to the system when they are freed (see mallopt(3)).

    By default it adapts to large buffers and keeps them in each thread's heap, so the peaks of separate bursts add up.
    """
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 128 << 10)


async def offload(step: Callable[[], T], *, inline: bool = False) -> T:
    """Run a CPU-bound step on the prompt thread; its exceptions are raised here.

    Args:
        step: The function to call.
        inline: Run it on the event loop instead, so that a small step never queues behind large ones.
    """
    if inline:
        return step()
    pending = [step]
    try:
        return await asyncio.get_running_loop().run_in_executor(_EXECUTOR, lambda: pending.pop()())
    finally:
        pending.clear()  # a cancelled step stays in the executor's queue and must not keep its input alive


@dataclass
class MemoryBudget:
    """Memory shared by all requests in flight. Used from the event loop only."""

    capacity_bytes: int
    reserved_bytes: int = 0


class Reservation:
    """One request's part of the budget."""

    def __init__(self, budget: MemoryBudget) -> None:
        self._budget = budget
        self._bytes = 0

    @property
    def is_small(self) -> bool:
        """Whether the request holds so little, stored history included, that a pass over it may run inline."""
        return self._bytes <= _SMALL_REQUEST_BYTES

    def add(self, size: int, *, uploading: bool = False) -> None:
        """Reserve `size` more bytes. This never waits, because requests that each hold a part would deadlock.

        The last quarter of the budget is kept for small requests, so a few large ones cannot lock them out. The
        last eighth is also closed to requests that are still `uploading`, because an upload may stall.

        Raises:
            ApiError: 429 if other requests hold the memory, 413 if this request would not fit even alone.
        """
        budget, total = self._budget, self._bytes + size
        limit = budget.capacity_bytes if total <= _SMALL_REQUEST_BYTES else budget.capacity_bytes * 3 // 4
        if total > limit:
            raise ApiError(
                413,
                f"The request needs at least {total} bytes of memory and may use {limit}: "
                "send fewer or shorter prompts, or raise the setting `request_memory_bytes`.",
                code="body_too_large",
            )
        if uploading:
            limit = min(limit, budget.capacity_bytes * 7 // 8)
        if budget.reserved_bytes + size > limit:
            raise overloaded(
                f"Requests in flight hold {budget.reserved_bytes} of {limit} bytes of memory and this one needs "
                f"{size} more: retry later, or raise the setting `request_memory_bytes`.",
                1.0,
            )
        self._bytes = total
        budget.reserved_bytes += size

    def release(self) -> None:
        """Give all reserved bytes back to the budget."""
        self._budget.reserved_bytes -= self._bytes
        self._bytes = 0


@dataclass
class PromptMeter:
    """Count one prompt's tokens as they are produced, to stop tokenizing once the prompt cannot be served."""

    max_context: int
    param: str  # The request field to name in an error, such as "messages".
    memory: Reservation
    tokens: int = 0

    def add(self, tokens: int) -> None:
        """Count more tokens and reserve their memory.

        Raises:
            ApiError: 400 if the prompt exceeds the context; otherwise as `Reservation.add`.
        """
        self.tokens += tokens
        check_context(self.tokens, self.max_context, self.param)
        self.memory.add(tokens * BYTES_PER_TOKEN)


def check_context(tokens: int, max_context: int, param: str) -> None:
    """Raise ApiError (400) if a prompt of at least `tokens` tokens exceeds the context."""
    if tokens > max_context:
        raise bad_request(
            f"This model's maximum context length is {max_context} tokens. However, your prompt has at least "
            f"{tokens} tokens. Please reduce the length of '{param}'.",
            param,
            "context_length_exceeded",
        )
