"""Log formatting, trace ids and redaction."""

from __future__ import annotations

import io
import json
import logging
import os
import subprocess
import sys
from collections.abc import Iterator

import httpx2
import pytest
from opentelemetry import trace
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags

from segue.service import logs, telemetry


@pytest.fixture(autouse=True)
def restore_root_logger() -> Iterator[None]:
    root = logging.getLogger()
    handlers = root.handlers[:]
    level = root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)


def capture_logs(level: str = "info", style: str = "json") -> io.StringIO:
    stream = io.StringIO()
    logs.configure("router", level, "json" if style == "json" else "console", stream)
    return stream


def test_json_line_with_fields_and_trace() -> None:
    stream = capture_logs()
    span = NonRecordingSpan(SpanContext(0xABC, 0xDEF, is_remote=False, trace_flags=TraceFlags(1)))
    with trace.use_span(span):
        logs.get_logger("x").info("worker lost", worker="w-1", epoch=7, ratio=0.5, level="odd")
    line = json.loads(stream.getvalue())
    assert line["event"] == "worker lost"
    assert (line["worker"], line["epoch"], line["ratio"], line["level"], line["level_"]) == (
        "w-1",
        7,
        0.5,
        "info",
        "odd",
    )
    assert (line["trace_id"], line["span_id"]) == (f"{0xABC:032x}", f"{0xDEF:016x}")
    assert line["time"].endswith("Z")


@pytest.mark.parametrize("style", ["json", "console"])
def test_sensitive_data_is_redacted(style: str) -> None:
    stream = capture_logs(style=style)
    log = logs.get_logger("x")
    log.info("request", tenant="acme", token_ids=[1, 2], prompt="my diary", api_key="k-123", prompt_tokens=12)
    log.info("call with Bearer abcdef123456 and sk-abcdef123456", header="Bearer zyxwvu98765")
    try:
        raise ValueError("refused: Bearer abcdef123456")
    except ValueError as error:
        log.error("failed", exc_info=error)
    logging.getLogger("other.library").warning("authorization: Bearer abcdef123456")
    log.warning("unreachable", url="https://user:abcdef123456@hub/file?signature=zyxwvu98765")
    text = stream.getvalue()
    for private in ("acme", "[1, 2]", "diary", "k-123", "abcdef123456", "zyxwvu98765"):
        assert private not in text
    assert "12" in text
    assert "ValueError: refused: Bearer [withheld]" in text


def test_newlines_do_not_split_a_json_record() -> None:
    stream = capture_logs()
    logs.get_logger("x").info("text\nwith lines %s %d", other="a\nb", odd={"x": object()})
    logging.getLogger("y").info("args %s", "given\n")
    assert len([json.loads(line) for line in stream.getvalue().splitlines()]) == 2


def test_records_below_the_level_are_dropped() -> None:
    stream = capture_logs("warning")
    logs.get_logger("x").info("not this")
    logs.get_logger("x").warning("but this")
    assert [json.loads(line)["event"] for line in stream.getvalue().splitlines()] == ["but this"]


def test_http_requests_are_not_logged_one_by_one() -> None:
    stream = capture_logs()
    with httpx2.Client(transport=httpx2.MockTransport(lambda _: httpx2.Response(200))) as client:
        client.get("http://127.0.0.1/health")
    assert stream.getvalue() == ""


def test_a_malformed_trace_header_is_not_logged() -> None:
    stream = capture_logs()
    context = telemetry.extract(f"00-{'1' * 32}-{'2' * 16}-01", "text of the client")
    assert trace.get_current_span(context).get_span_context().is_valid
    assert stream.getvalue() == ""


def test_a_blocked_stream_drops_lines_and_never_blocks_the_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "_MAX_QUEUED_LINES", 10)
    monkeypatch.setattr(logs, "_FLUSH_TIMEOUT_S", 0)
    read_end, write_end = os.pipe()
    with os.fdopen(read_end) as reader, os.fdopen(write_end, "w") as writer:
        logs.configure("ingress", "info", "json", writer, in_background=True)
        for index in range(200):  # This is 2 MB, which no pipe holds.
            logs.get_logger("x").info("request", index=index, padding="x" * 10_000)
        logs.flush()
        written = []
        dropped = 0
        while len(written) + dropped < 200:
            line = json.loads(reader.readline())
            if line["event"] == "request":
                written.append(line["index"])
            else:
                dropped += line["count"]
    assert dropped and written == sorted(written) and written[0] == 0


def test_queued_lines_are_written_before_an_exit() -> None:
    script = (
        "from segue.service import logs; logs.configure('ingress', 'info', 'console', in_background=True);"
        "logs._FLUSH_TIMEOUT_S = 60; [logs.get_logger('x').info('line', empty=None) for _ in range(500)]"
    )
    output = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stderr
    assert output.count(" line\n") == 500


def test_a_rate_limited_logger_drops_warnings_until_its_interval_has_passed(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = io.StringIO()
    logs.configure("worker", "info", "json", stream)
    log = logs.RateLimitedLogger(logs.get_logger("x"))
    log.warning("failed", attempt=1)
    log.warning("failed", attempt=2)
    monkeypatch.setattr(logs, "_WARNING_INTERVAL_S", 0.0)
    log.warning("failed", attempt=3)
    assert [json.loads(line)["attempt"] for line in stream.getvalue().splitlines()] == [1, 3]
