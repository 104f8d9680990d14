"""What `segue chat` prints, and which model it chooses."""

import sys
from unittest.mock import Mock

import pytest

from segue_cli import chat
from segue_cli.chat import AnswerPrinter, Failover, status_line
from segue_cli.kill import KillRefusedError


def test_resumed_answer_shows_each_attempt() -> None:
    first = {"worker": "a", "tier": "none", "cached_tokens": 0, "computed_tokens": 85}
    second = {"worker": "b", "tier": "object", "cached_tokens": 64, "computed_tokens": 29}
    served = first | {"worker": "b", "ttft_ms": 500.0, "attempt_details": [first, second]}
    assert status_line(served) == (
        "[a · tier none · 0 cached, 85 computed · TTFT 500 ms\n → b · tier object · 64 cached, 29 computed]"
    )


def test_engine_memory_is_shown_as_device() -> None:
    served = {"worker": "a", "tier": "gpu", "cached_tokens": 16, "computed_tokens": 1, "ttft_ms": 5.0}
    assert "tier device" in status_line(served)


@pytest.mark.parametrize(
    ("is_terminal", "expected"), [(True, "The old\nlighthouse\nstood\n"), (False, "The old lighthouse stood\n")]
)
def test_only_a_terminal_gets_line_breaks(
    is_terminal: bool, expected: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "12")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    printer = AnswerPrinter()
    printer.write("The old light")
    printer.note("[a note]")
    printer.write("house stood")
    printer.finish()
    assert capsys.readouterr().out == expected


def failover_after(arrivals_s: list[float], kill: Mock, monkeypatch: pytest.MonkeyPatch) -> Failover:
    monkeypatch.setattr(chat, "time", Mock(monotonic=Mock(side_effect=arrivals_s)))
    failover = Failover(Mock(kill=kill))
    for _ in arrivals_s:
        failover.on_delta("request", Mock())
    return failover


def test_the_pause_is_the_longest_gap_after_the_kill(monkeypatch: pytest.MonkeyPatch) -> None:
    kill = Mock(return_value="a")
    failover = failover_after([0.0, *[5.0] * 9, 5.1, 6.6, 6.7], kill, monkeypatch)
    kill.assert_called_once_with("request")
    first, second = {"worker": "a", "resumed_at": 0}, {"worker": "b", "resumed_at": 11}
    assert failover.summary({"attempt_details": [first, second]}) == (
        "[moved to b after token 11, with a pause of 1.5 s; `segue up` restarts a]"
    )
    assert "did not move" in failover.summary({"attempt_details": [first]})


def test_a_kill_that_is_refused_in_mid_answer_is_reported_at_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    failover = failover_after([0.0] * 20, Mock(side_effect=KillRefusedError("the reason")), monkeypatch)
    assert failover.summary({}) == "[nothing was killed: the reason]"


@pytest.mark.parametrize(
    ("wanted", "base_models", "expected"),
    [(None, ["base"], "base"), ("adapter", ["base"], "adapter"), (None, [], "adapter"), (None, ["gone"], "adapter")],
)
def test_the_default_model_is_a_base_model(wanted: str | None, base_models: list[str], expected: str) -> None:
    client = Mock()
    client.models.list.return_value = [Mock(id="adapter"), Mock(id="base")]
    assert chat._choose_model(client, wanted, base_models) == expected
