"""`segue chat`: a streaming terminal chat that shows how each turn was served.

It is an ordinary client of the OpenAI-compatible API. The last chunk of a stream has one field beyond OpenAI's, the
`segue` object, which names the worker and counts the cached tokens (docs/api.md). The code calls that object `served`.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import httpx2
import openai
from openai.types.chat import ChatCompletionMessageParam

from segue_cli.connection import console, fail
from segue_cli.output import tier_label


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

    def send(self, text: str) -> Mapping[str, Any]:
        """Stream the answer to standard output, and return the response's `segue` object (docs/api.md).

        Raises:
            openai.APIError: If the request is refused or the stream breaks.
        """
        messages: list[ChatCompletionMessageParam] = [*self._messages, {"role": "user", "content": text}]
        answer = ""
        served: Mapping[str, Any] = {}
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
                    piece = chunk.choices[0].delta.content if chunk.choices else None
                    if piece:
                        answer += piece
                        print(piece, end="", flush=True)
            finally:
                print(flush=True)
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


def run(
    url: str, api_key: str, model: str | None, system: str | None, temperature: float, max_tokens: int | None
) -> int:
    """Chat until the input ends. Return the exit code, which is 1 if the last turn failed."""
    # Passing a transport makes the client ignore the proxy variables. Unlike `trust_env=False`, it keeps SSL_CERT_FILE.
    http = openai.DefaultHttpxClient(transport=httpx2.HTTPTransport())
    with openai.OpenAI(base_url=url, api_key=api_key, http_client=http) as client:
        model = _choose_model(client, model)
        conversation = Conversation(client, model, system, temperature, max_tokens)
        _note(f"Chatting with {model}. /new starts over, Ctrl-C stops an answer, Ctrl-D quits.")

        exit_code = 0
        for line in _input_lines():
            exit_code = 0
            try:
                if line == "/new":
                    conversation.reset()
                    continue
                served = conversation.send(line)
                if served:
                    _note(status_line(served))
            except KeyboardInterrupt:
                _note("[interrupted; this turn is not kept]")
            except openai.APIError as error:
                _note(f"[failed: {_describe(error)}; this turn is not kept]", style="red")
                exit_code = 1
        return exit_code


def _choose_model(client: openai.OpenAI, wanted: str | None) -> str:
    try:
        models = [model.id for model in client.models.list()]
    except openai.APIError as error:
        fail(f"cannot list the models at {client.base_url}: {_describe(error)}; check --url and --api-key")
    if not models:
        fail(f"{client.base_url} serves no model yet: wait until a worker is ready")
    if wanted is not None and wanted not in models:
        fail(f"model {wanted!r} is not served: choose from {', '.join(models)}")
    return wanted or models[0]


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
    console.print(text, style=style, markup=False, highlight=False, soft_wrap=True)
