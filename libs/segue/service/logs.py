"""Structured logging to stderr, as JSON lines or readable text, with the current trace and span ids.

Keep the message constant and pass variable data as fields: `log.info("worker lost", worker=name, epoch=7)`.

Logs must not reveal user data. Fields whose names indicate a tenant, credential, prompt or tokens are redacted, and
bearer tokens, API keys and the credentials in URLs are removed from all text. Only the ingress's request log names
tenants, in the field `tenant_id`.
"""

from __future__ import annotations

import datetime
import json
import logging
import math
import os
import queue
import sys
import threading
import time
import traceback
from collections.abc import Mapping
from contextlib import suppress
from typing import Literal, TextIO

from opentelemetry import trace

from segue.redaction import redact

_IDENTITY_FIELDS = {"tenant", "user"}
_SECRET_FIELDS = {"authorization", "api_key", "access_key", "secret", "secret_key", "password", "credentials"}
_TOKEN_FIELDS = {"token", "tokens", "token_id", "token_ids"}
_TEXT_FIELDS = {"prompt", "prompts", "text", "message_text", "content", "messages", "completion"}
_REDACTED_FIELDS = _IDENTITY_FIELDS | _SECRET_FIELDS | _TOKEN_FIELDS | _TEXT_FIELDS
_RESERVED = frozenset({"time", "level", "logger", "event", "trace_id", "span_id", "exception"})

_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}

_MAX_QUEUED_LINES = 10_000  # About 5 MB of request lines.
_FLUSH_TIMEOUT_S = 1.0
_WARNING_INTERVAL_S = 60.0


class Logger:
    """A wrapper around `logging.Logger` that takes structured fields as keyword arguments."""

    def __init__(self, inner: logging.Logger) -> None:
        self._inner = inner

    def debug(self, event: str, **fields: object) -> None:
        self._log(logging.DEBUG, event, error=None, fields=fields)

    def info(self, event: str, **fields: object) -> None:
        self._log(logging.INFO, event, error=None, fields=fields)

    def warning(self, event: str, *, exc_info: BaseException | None = None, **fields: object) -> None:
        self._log(logging.WARNING, event, exc_info, fields)

    def error(self, event: str, *, exc_info: BaseException | None = None, **fields: object) -> None:
        self._log(logging.ERROR, event, exc_info, fields)

    def _log(self, level: int, event: str, error: BaseException | None, fields: Mapping[str, object]) -> None:
        if self._inner.isEnabledFor(level):
            # `logging.Logger.log` would search the stack for the caller's file and line, which no format shows.
            exc_info = (type(error), error, error.__traceback__) if error is not None else None
            record = logging.LogRecord(self._inner.name, level, "", 0, event, (), exc_info)
            record.segue_fields = fields
            self._inner.handle(record)


class RateLimitedLogger:
    """Logs at most one warning a minute and drops the others. Use it for a lasting failure that every request meets."""

    def __init__(self, log: Logger) -> None:
        self._log = log
        self._warned_at = -math.inf

    def warning(self, event: str, **fields: object) -> None:
        now = time.monotonic()
        if now >= self._warned_at + _WARNING_INTERVAL_S:
            self._warned_at = now
            self._log.warning(event, exc_info=None, **fields)


def get_logger(name: str) -> Logger:
    return Logger(logging.getLogger(name))


def configure(
    service: str,
    level: str,
    style: Literal["json", "console"],
    stream: TextIO | None = None,
    *,
    in_background: bool = False,
) -> None:
    """Send all log records, including those of other libraries, to `stream` or stderr. Replaces existing handlers.

    With `in_background`, a thread writes the lines, so that a stream that nothing reads cannot block the caller.
    """
    stream = stream or sys.stderr
    handler = _BackgroundHandler(stream.fileno()) if in_background else logging.StreamHandler(stream)
    handler.setFormatter(_JsonFormatter(service) if style == "json" else _ConsoleFormatter())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(_LEVELS[level])
    # The exporter warns for every failed batch, which would flood the log while the collector is down.
    logging.getLogger("opentelemetry.exporter").setLevel(logging.ERROR)
    # The tracer warns of each malformed `tracestate` header and quotes it, with which anyone could flood the log.
    logging.getLogger("opentelemetry.trace").setLevel(logging.ERROR)
    # The HTTP client logs every request, and the remote engine asks for its server's health every second.
    logging.getLogger("httpx2").setLevel(logging.WARNING)


def flush() -> None:
    """Write the lines that are still queued. A normal exit does this by itself, but `os._exit` does not."""
    for handler in logging.getLogger().handlers:
        handler.flush()


class _BackgroundHandler(logging.Handler):
    """Formats records in the caller's thread and writes them in its own. A full queue drops lines, and counts them.

    It writes to a file descriptor, because Python aborts at exit if a blocked thread holds the lock of `sys.stderr`.
    """

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self._descriptor = descriptor
        # An item is a line, or an event from `flush`, which is set once all lines before it are written.
        self._queue: queue.SimpleQueue[str | threading.Event] = queue.SimpleQueue()
        self._dropped = 0
        threading.Thread(target=self._write_forever, name="log writer", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        if self._queue.qsize() >= _MAX_QUEUED_LINES:
            self._dropped += 1
            return
        try:
            self._report_dropped()
            self._queue.put(self.format(record))
        except Exception:
            self.handleError(record)

    def flush(self) -> None:
        self._report_dropped()
        written = threading.Event()
        self._queue.put(written)
        written.wait(_FLUSH_TIMEOUT_S)

    def _report_dropped(self) -> None:
        if self._dropped:
            message = "log lines were dropped, because stderr was not read fast enough"
            record = logging.LogRecord(__name__, logging.WARNING, __file__, 0, message, None, None)
            record.segue_fields = {"count": self._dropped}
            self._dropped = 0
            self._queue.put(self.format(record))

    def _write_forever(self) -> None:
        while True:
            # This thread may get the interpreter's lock only every few milliseconds, so it takes all that is queued.
            batch = [self._queue.get()]
            batch += [self._queue.get() for _ in range(self._queue.qsize())]
            self._write("".join(f"{item}\n" for item in batch if isinstance(item, str)))
            for item in batch:
                if isinstance(item, threading.Event):
                    item.set()

    def _write(self, text: str) -> None:
        data = memoryview(text.encode(errors="backslashreplace"))
        with suppress(OSError):  # There is no other place to report a closed pipe or a full disk.
            while data:
                data = data[os.write(self._descriptor, data) :]


def _redacted_fields(record: logging.LogRecord) -> dict[str, object]:
    fields: Mapping[str, object] = getattr(record, "segue_fields", {})
    redacted: dict[str, object] = {}
    for key, value in fields.items():
        name = f"{key}_" if key in _RESERVED else key  # A field must not replace a part of the line itself.
        if key.lower() in _REDACTED_FIELDS:
            redacted[name] = "[withheld]"
        elif value is None or isinstance(value, (int, float)):
            redacted[name] = value
        else:
            redacted[name] = redact(str(value))
    return redacted


def _trace_ids() -> dict[str, object]:
    context = trace.get_current_span().get_span_context()
    if not context.is_valid:
        return {}
    return {"trace_id": trace.format_trace_id(context.trace_id), "span_id": trace.format_span_id(context.span_id)}


def _format_exception(record: logging.LogRecord) -> str | None:
    if not record.exc_info or record.exc_info[1] is None:
        return None
    return redact("".join(traceback.format_exception(record.exc_info[1])).rstrip())


def _quote_if_spaced(value: object) -> object:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str) and " " in value else value


class _JsonFormatter(logging.Formatter):
    def __init__(self, service: str) -> None:
        super().__init__()
        self._service = service
        self._encoder = json.JSONEncoder(ensure_ascii=False, check_circular=False)

    def format(self, record: logging.LogRecord) -> str:
        timestamp = datetime.datetime.fromtimestamp(record.created, datetime.UTC).isoformat(timespec="milliseconds")
        line: dict[str, object] = {
            "time": timestamp.replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "service": self._service,
            "logger": record.name,
            "event": redact(record.getMessage()),
            **_trace_ids(),
            **_redacted_fields(record),
        }
        error = _format_exception(record)
        if error is not None:
            line["exception"] = error
        return self._encoder.encode(line)


class _ConsoleFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        timestamp = datetime.datetime.fromtimestamp(record.created).astimezone().strftime("%H:%M:%S.%f")[:-3]
        pairs = {**_redacted_fields(record), **_trace_ids()}
        suffix = "".join(f" {key}={_quote_if_spaced(value)}" for key, value in pairs.items() if value is not None)
        line = f"{timestamp} {record.levelname.lower():<7} {redact(record.getMessage())}{suffix}"
        error = _format_exception(record)
        return line if error is None else f"{line}\n{error}"
