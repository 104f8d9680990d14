"""`segue chat`: a streaming terminal chat that shows how each turn was served.

It is an ordinary client of the OpenAI-compatible API. The code calls a response's `segue` object `served`.
"""

from __future__ import annotations

import importlib
import shutil
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Any

import httpx2
import openai
from openai.types.chat import ChatCompletionMessageParam

from segue_cli.connection import Connection, console, fail
from segue_cli.kill import KillRefusedError, WorkerKiller
from segue_cli.output import tier_label
from segue_cli.word_wrap import WordWrapper

_KILL_AFTER_DELTAS = 10


class AnswerPrinter:
    """Print one answer to standard output as it arrives. On a terminal, wrap it at words."""

    def __init__(self) -> None:
        self._wrapper = WordWrapper(shutil.get_terminal_size().columns) if sys.stdout.isatty() else None

    def write(self, delta: str) -> None:
        print(self._wrapper.feed(delta) if self._wrapper else delta, end="", flush=True)

    def note(self, text: str) -> None:
        """Show a note in the middle of the answer. Redirected output gets neither the note nor a line break."""
        if self._wrapper:
            print(self._wrapper.break_line(), end="", flush=True)
        _note(text, style="red")

    def finish(self) -> None:
        print(self._wrapper.finish() if self._wrapper else "", flush=True)


class Failover:
    """One use of `/kill`: kill the worker after an answer's first deltas, and measure the pause that follows."""

    def __init__(self, killer: WorkerKiller) -> None:
        self._killer = killer
        self._deltas = 0
        self._killed: str | None = None  # The worker's name.
        self._refusal = "the answer ended too soon; type /kill again, and ask for a longer one"
        self._last_delta_s = 0.0
        # The first deltas after the kill may have been on their way already, so the pause is the longest gap.
        self._pause_s = 0.0

    def on_delta(self, request_id: str, printer: AnswerPrinter) -> None:
        now_s = time.monotonic()
        if self._killed:
            self._pause_s = max(self._pause_s, now_s - self._last_delta_s)
        self._last_delta_s = now_s

        self._deltas += 1
        if self._deltas == _KILL_AFTER_DELTAS:
            try:
                self._killed = self._killer.kill(request_id)
            except KillRefusedError as error:
                self._refusal = str(error)
            else:
                printer.note(f"[kill -9 {self._killed}]")

    def summary(self, served: Mapping[str, Any]) -> str:
        """Say what the kill did, given the finished response's `segue` object."""
        if self._killed is None:
            return f"[nothing was killed: {self._refusal}]"
        restart = f"`segue up` restarts {self._killed}"
        for attempt, following in pairwise(served.get("attempt_details", [])):
            if attempt["worker"] == self._killed and following["worker"] != self._killed:
                return (
                    f"[moved to {following['worker']} after token {following['resumed_at']}, "
                    f"with a pause of {self._pause_s:.1f} s; {restart}]"
                )
        return f"[the answer did not move, because it no longer needed {self._killed}; {restart}]"


class Conversation:
    """The history of one chat. A turn that fails or is interrupted leaves the history unchanged."""

    def __init__(
        self, client: openai.OpenAI, model: str, system: str | None, temperature: float, max_tokens: int | None
    ) -> None:
        self._client = client
        self._model = model
        self._temperature = temperature
        self._max_tokens = max_tokens
        self._messages: list[ChatCompletionMessageParam] = [{"role": "system", "content": system}] if system else []

    def reset(self) -> None:
        """Forget every turn, but keep the system prompt."""
        self._messages = [message for message in self._messages if message["role"] == "system"]

    def send(self, text: str, failover: Failover | None = None) -> Mapping[str, Any]:
        """Stream the answer to standard output, and return the response's `segue` object (docs/api.md).

        Raises:
            openai.APIError: If the request is refused or the stream breaks.
        """
        messages: list[ChatCompletionMessageParam] = [*self._messages, {"role": "user", "content": text}]
        answer = ""
        served: Mapping[str, Any] = {}
        printer = AnswerPrinter()
        with self._client.chat.completions.create(
            model=self._model,
            messages=messages,
            temperature=self._temperature,
            max_tokens=self._max_tokens,
            stream=True,
            stream_options={"include_usage": True},
        ) as stream:
            try:
                for chunk in stream:
                    served = getattr(chunk, "segue", served)
                    delta = chunk.choices[0].delta.content if chunk.choices else None
                    if delta:
                        answer += delta
                        printer.write(delta)
                        if failover:
                            failover.on_delta(stream.response.headers.get("x-request-id", ""), printer)
            finally:
                printer.finish()
        self._messages = [*messages, {"role": "assistant", "content": answer}]
        return served


def status_line(served: Mapping[str, Any]) -> str:
    """Summarize a response's `segue` object. Each later attempt of a resumed answer gets a line of its own.

    >>> served = {"worker": "worker-0", "tier": "gpu", "cached_tokens": 526, "computed_tokens": 16, "ttft_ms": 80.2}
    >>> status_line(served)
    '[worker-0 · tier device · 526 cached, 16 computed · TTFT 80 ms]'
    """
    first, *resumed = served.get("attempt_details") or [served]
    parts = [f"{_describe_attempt(first)} · TTFT {served['ttft_ms']:.0f} ms", *map(_describe_attempt, resumed)]
    return "[" + "\n → ".join(parts) + "]"


def _describe_attempt(attempt: Mapping[str, Any]) -> str:
    return (
        f"{attempt.get('worker', 'unknown worker')} · tier {tier_label(attempt.get('tier', 'unknown'))} · "
        f"{attempt['cached_tokens']} cached, {attempt['computed_tokens']} computed"
    )


def run(cluster: Connection, model: str | None, system: str | None, temperature: float, max_tokens: int | None) -> int:
    """Chat until the input ends. Return the exit code, which is 1 if the last turn failed."""
    url = cluster.api_url()
    local = cluster.local_cluster_at(url)
    # Passing a transport makes the client ignore the proxy variables. Unlike `trust_env=False`, it keeps SSL_CERT_FILE.
    http = openai.DefaultHttpxClient(transport=httpx2.HTTPTransport())
    with openai.OpenAI(base_url=url, api_key=cluster.api_key(), http_client=http) as client:
        model = _choose_model(client, model, local.base_models if local else [])
        _note(f"Chatting with {model}. /new starts over, Ctrl-C stops an answer, Ctrl-D quits.")
        if local:
            _note("/kill shows a failover: it kills the worker in the middle of the next answer.")
        conversation = Conversation(client, model, system, temperature, max_tokens)
        return _converse(conversation, WorkerKiller(cluster, url, model))


def _converse(conversation: Conversation, killer: WorkerKiller) -> int:
    exit_code = 0
    kill_next = False
    for line in _input_lines():
        exit_code = 0
        try:
            if line == "/new":
                conversation.reset()
            elif line == "/kill":
                killer.check()
                kill_next = True
                _note("[the worker of the next answer will get kill -9; ask for a long answer]")
            else:
                failover = Failover(killer) if kill_next else None
                kill_next = False  # Even if this turn fails, so that no later answer is killed by surprise.
                served = conversation.send(line, failover)
                if served:
                    _note(status_line(served))
                if failover:
                    _note(failover.summary(served), style="bold")
        except KeyboardInterrupt:
            _note("[interrupted; this turn is not kept]")
        except KillRefusedError as error:
            kill_next = False
            _note(f"[refused: {error}]", style="red")
            exit_code = 1
        except openai.APIError as error:
            _note(f"[failed: {_describe(error)}; this turn is not kept]", style="red")
            exit_code = 1
    return exit_code


def _choose_model(client: openai.OpenAI, wanted: str | None, base_models: Sequence[str]) -> str:
    """Return `wanted`, or else the first served model of `base_models`, or else the first that the API lists.

    The API's list does not tell a LoRA adapter from its base model.
    """
    try:
        models = [model.id for model in client.models.list()]
    except openai.APIError as error:
        fail(f"cannot list the models at {client.base_url}: {_describe(error)}; check --url and --api-key")
    if not models:
        fail(f"{client.base_url} serves no model yet: wait until a worker is ready")
    if wanted is not None and wanted not in models:
        fail(f"model {wanted!r} is not served: choose from {', '.join(models)}")
    served_base_models = [model for model in base_models if model in models]
    return wanted or (served_base_models or models)[0]


def _input_lines() -> Iterator[str]:
    interactive = sys.stdin.isatty()
    if interactive:
        with suppress(ImportError):
            importlib.import_module("readline")  # Importing it gives input() line editing and a history.
    with suppress(EOFError, KeyboardInterrupt):
        while True:
            line = input("\n> " if interactive else "").strip()
            if line:
                yield line
    if interactive:
        print()


def _describe(error: openai.APIError) -> str:
    body = error.body if isinstance(error.body, dict) else {}
    return str(body.get("message", error.message)).rstrip(".")


def _note(text: str, style: str = "dim") -> None:
    # Without `soft_wrap`, rich breaks lines at words.
    console.print(text, style=style, markup=False, highlight=False, soft_wrap=not sys.stderr.isatty())
