"""The crash hook fires only for prompts that contain its trigger."""

from __future__ import annotations

import os
from unittest.mock import Mock

import pytest

from segue.protocol.messages import GenerationRequest
from segue_worker.endpoint.fault_injection import crash_if_triggered


@pytest.mark.parametrize(
    ("prompt", "output", "trigger", "crashes"),
    [
        ((7, 8, 9, 1), (), (7, 8, 9), True),
        ((7, 8, 7, 8, 9), (), (7, 8, 9), True),
        ((7, 7, 8, 8, 9, 9), (), (7, 8, 9), False),
        ((9, 7, 8), (), (7, 8, 9), False),
        ((1, 7), (8, 9), (7, 8, 9), False),
        ((7, 8, 9), (), (), False),
    ],
)
def test_trigger_matching(monkeypatch: pytest.MonkeyPatch, prompt, output, trigger, crashes: bool) -> None:
    kill = Mock()
    monkeypatch.setattr(os, "kill", kill)
    crash_if_triggered(GenerationRequest("r", "echo", prompt + output, len(prompt), 1), trigger)
    assert kill.called == crashes
