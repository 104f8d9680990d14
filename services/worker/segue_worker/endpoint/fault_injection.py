"""A test hook that makes a chosen prompt kill the worker, as a bug in a driver or kernel would.

Tests use it to check that routers quarantine such a prompt instead of retrying it on every worker. It is active only
if the `crash_on` setting names a token sequence.
"""

from __future__ import annotations

import os
import signal

from segue.protocol.messages import GenerationRequest


def crash_if_triggered(request: GenerationRequest, trigger: tuple[int, ...]) -> None:
    """Kill this process with SIGKILL if the prompt contains `trigger`. An empty trigger never matches."""
    if not trigger:
        return
    prompt = request.tokens[: request.output_start]
    if any(prompt[start : start + len(trigger)] == trigger for start in range(len(prompt))):
        os.kill(os.getpid(), signal.SIGKILL)
