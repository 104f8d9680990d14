"""Quarantines prompts that repeatedly crash workers ("queries of death"), so that retries cannot take down the
fleet.

A prompt is identified by a hash of all its tokens, so other prompts that share its system prompt are unaffected.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

from blake3 import blake3

from segue.controller.protocol import GenerationRequest


def prompt_hash(request: GenerationRequest) -> str:
    """Return the hex BLAKE3 hash of the model name and the prompt, excluding generated tokens."""
    model = request.model.encode()
    prompt = request.tokens[: request.output_start]
    hasher = blake3(len(model).to_bytes(4, "little") + model)
    hasher.update(struct.pack(f"<{len(prompt)}I", *prompt))
    return hasher.hexdigest()


@dataclass(frozen=True, slots=True)
class PresumedCrash:
    """The weights that were counted when a worker's last tunnel broke, which a connection reset also causes."""

    requests: dict[tuple[str, int], float]  # By request id and arrival number.
    prompts: dict[str, float]  # By prompt hash.


class PromptQuarantine:
    """Counts worker crashes per prompt hash. Times are milliseconds on the caller's clock.

    Args:
        max_crashes: Crashes after which a prompt is quarantined.
        duration_ms: Time after a prompt's last crash at which its quarantine and its count expire.
        max_entries: Prompts to remember. The prompt with the oldest crash is forgotten first.
    """

    def __init__(self, max_crashes: int, duration_ms: float, max_entries: int) -> None:
        self._max_crashes = max_crashes
        self._duration_ms = duration_ms
        self._max_entries = max_entries
        self._crashes: dict[str, tuple[float, float]] = {}  # Prompt hash -> (count, last crash time), oldest first.

    def record_crash(self, prompt: str, now_ms: float, weight: float = 1.0) -> None:
        """Record that a worker crashed while it had this prompt. The crash counts `weight` times."""
        count, at_ms = self._crashes.pop(prompt, (0.0, now_ms))
        if now_ms - at_ms >= self._duration_ms:
            count = 0.0
        self._crashes[prompt] = (count + weight, now_ms)
        while len(self._crashes) > self._max_entries:
            del self._crashes[next(iter(self._crashes))]

    def retract_crash(self, prompt: str, weight: float) -> None:
        """Undo `record_crash`, because the worker turned out to be alive."""
        if entry := self._crashes.get(prompt):
            self._crashes[prompt] = (max(0.0, entry[0] - weight), entry[1])

    def remaining_ms(self, prompt: str, now_ms: float) -> float:
        """Return the remaining quarantine time, or 0 if the prompt may run."""
        entry = self._crashes.get(prompt)
        if entry is None:
            return 0.0
        count, at_ms = entry
        remaining = at_ms + self._duration_ms - now_ms
        if remaining <= 0:
            del self._crashes[prompt]
            return 0.0
        return remaining if count >= self._max_crashes else 0.0
