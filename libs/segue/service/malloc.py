"""Tune glibc's malloc for a service. With another C library, nothing changes."""

from __future__ import annotations

import os

from segue.portability import mallopt

MAX_ARENAS = 2
PROMPT_BUFFER_BYTES = 2 << 20
"""A size for `keep_freed_memory` that exceeds the body, the text or the token ids of a long request."""
TRANSFER_BUFFER_BYTES = 32 << 20
"""A size for `keep_freed_memory` in a process that transfers KV cache. It is the largest that glibc accepts."""
_MIN_KEPT_BYTES = 8 << 20

# The parameter numbers for mallopt(3).
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8


def limit_arenas() -> bool:
    """Limit new arenas and return True, unless MALLOC_ARENA_MAX is set or the C library does not support it.

    glibc creates up to eight arenas per core, and memory freed in one cannot be reused by another, so the native
    engine's resident set would grow for hours at constant load. Its few, large allocations cause little contention.
    """
    return "MALLOC_ARENA_MAX" not in os.environ and mallopt(_M_ARENA_MAX, MAX_ARENAS)


def keep_freed_memory(buffer_bytes: int = PROMPT_BUFFER_BYTES) -> None:
    """Reuse freed buffers of up to `buffer_bytes`, and return larger ones to the kernel (see mallopt(3)).

    A long prompt, for example, is copied several times. If each copy got fresh memory from the kernel, the page faults
    would cost more than the copying.

    Setting the thresholds also stops glibc from raising them to the largest buffer so far. Each thread's heap would
    then keep the memory of its own largest burst, and those peaks would add up.
    """
    mallopt(_M_MMAP_THRESHOLD, buffer_bytes)
    mallopt(_M_TRIM_THRESHOLD, max(2 * buffer_bytes, _MIN_KEPT_BYTES))
