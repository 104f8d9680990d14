"""Keep a prompt that crashes engines (a "query of death") from taking down a model. This module does no I/O.

A worker outlives its engine. Its `CrashReport` tells every router which prompts were in prefill or their first step,
so all routers apply the same rules without talking to each other. A loss without a report names no prompt.

               named in a report               named again
    ordinary ----------------------> suspect ---------------> quarantined
        ^   <----------------------                                |
        |    first token, or 10 min                                |
        +------------------------- 10 min -------------------------+

- An ordinary request resumes at once.
- A *suspect* goes to the newest worker, which runs one suspect at a time until its first token. It waits, for at most
  half its deadline, while that would risk the only worker that survived the crash (see `routing.suspects`).
- A *quarantined* prompt is refused.

No report names a prompt that crashes a later decode step or gets the whole worker killed. `LostWorkers` covers those.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from blake3 import blake3
from cachetools import LRUCache

from segue.protocol.messages import CRASH_RESET_TOKENS, GenerationRequest, Process

QUARANTINE_MS = 600_000.0
"""How long a prompt stays a suspect, and how long it stays quarantined."""
MAX_LOST_WORKERS = 5
_MAX_PROMPTS = 16_384


def prompt_key(request: GenerationRequest) -> int:
    """Return a non-zero 64-bit hash of the tenant, the model name and the prompt, excluding generated tokens.

    It includes the tenant's secret salt, so one tenant cannot get another's prompt quarantined.
    """
    prompt = request.tokens[: request.output_start]
    hasher = blake3(derive_key_context="segue prompt quarantine")
    for text in (request.tenant, request.tenant_salt, request.model):
        encoded = text.encode()
        hasher.update(len(encoded).to_bytes(4, "little") + encoded)
    hasher.update(prompt.data)
    return int.from_bytes(hasher.digest(8), "little") or 1


@dataclass(slots=True)
class LostWorkers:
    """The processes that one request has lost, with fewer than `CRASH_RESET_TOKENS` between each and the next."""

    processes: set[Process] = field(default_factory=set)
    last_index: int = 0  # The output tokens that had been delivered at the latest loss.

    def add(self, process: Process, delivered: int) -> bool:
        """Record a loss after `delivered` output tokens, and return whether the prompt must be quarantined."""
        if delivered - self.last_index >= CRASH_RESET_TOKENS:
            self.processes.clear()
        self.processes.add(process)
        self.last_index = delivered
        return len(self.processes) >= MAX_LOST_WORKERS


class Quarantine:
    """The suspects and the quarantined prompts, by `prompt_key`. Times are milliseconds on the caller's clock."""

    def __init__(self) -> None:
        self._named_at_ms: LRUCache[int, float] = LRUCache(_MAX_PROMPTS)
        self._refused_until_ms: LRUCache[int, float] = LRUCache(_MAX_PROMPTS)

    def suspect_since_ms(self, prompt: int, now_ms: float) -> float | None:
        """Return the time of the crash that made the prompt a suspect, or None if it is none."""
        named_at_ms = self._named_at_ms.get(prompt, -math.inf)
        return named_at_ms if now_ms < named_at_ms + QUARANTINE_MS else None

    def remaining_ms(self, prompt: int, now_ms: float) -> float:
        """Return the rest of the prompt's quarantine, or 0."""
        return max(0.0, self._refused_until_ms.get(prompt, -math.inf) - now_ms)

    def is_ordinary(self, prompt: int, now_ms: float) -> bool:
        """Return whether the prompt is neither a suspect nor quarantined."""
        return self.suspect_since_ms(prompt, now_ms) is None and not self.remaining_ms(prompt, now_ms)

    def name(self, prompt: int, now_ms: float) -> None:
        """Record that a crash report has named the prompt."""
        if self.is_ordinary(prompt, now_ms):
            self._named_at_ms[prompt] = now_ms
        else:
            self.refuse(prompt, now_ms)

    def refuse(self, prompt: int, now_ms: float) -> None:
        """Quarantine the prompt."""
        self._named_at_ms.pop(prompt, None)
        self._refused_until_ms[prompt] = now_ms + QUARANTINE_MS

    def clear_suspect(self, prompt: int) -> None:
        """Record that an attempt has produced its first token. This does not end a quarantine."""
        self._named_at_ms.pop(prompt, None)
