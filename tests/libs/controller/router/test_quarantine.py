"""Expiry and size limit of the prompt quarantine."""

from segue.controller.router.quarantine import PromptQuarantine


def test_only_recent_crashes_count() -> None:
    quarantine = PromptQuarantine(max_crashes=2, duration_ms=100, max_entries=8)
    quarantine.record_crash("prompt", 0)
    quarantine.record_crash("prompt", 100)
    assert quarantine.remaining_ms("prompt", 100) == 0
    quarantine.record_crash("prompt", 150)
    assert quarantine.remaining_ms("prompt", 160) == 90


def test_oldest_prompt_is_forgotten_first() -> None:
    quarantine = PromptQuarantine(max_crashes=1, duration_ms=100, max_entries=2)
    for prompt in "abc":
        quarantine.record_crash(prompt, 0)
    assert [quarantine.remaining_ms(prompt, 0) for prompt in "abc"] == [0, 100, 100]
