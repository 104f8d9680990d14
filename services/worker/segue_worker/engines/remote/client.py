"""The remote engine's HTTP client for one `vllm serve`.

It streams completions, and sorts failures into two kinds: `InvalidJobError` if any server would refuse the request, and
`ServerError` if another server may succeed. `completions.py` builds the bodies and reads the events.
"""

from __future__ import annotations

import json
import re
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from typing import Any

import httpx2

from segue.service.errors import StartError
from segue_worker.engines.base import InvalidJobError
from segue_worker.engines.remote.completions import Json, ServerError
from segue_worker.settings import WorkerSettings

_CONNECT_TIMEOUT_S = 10.0
_GET_TIMEOUT_S = 5.0
_MAX_EVENT_BYTES = 128 << 20  # The first event repeats the prompt, and may have all its logprobs.
_MAX_MESSAGE_CHARS = 300
_INVALID_STATUSES = (400, 413, 422)
_RANK_HEADER = "X-data-parallel-rank"
_IMPOSSIBLE_RANK = 1_000_000
_UNKNOWN_RANK = re.compile(r"data_parallel_rank \d+ is out of range \[0, (\d+)\)")


class Client:
    """A client that opens a new connection for each request. Only the worker's lanes limit their number.

    There is no connection pool, for three reasons. Closing a stream's connection is how vLLM's API aborts a request.
    Reusing an idle connection races with the server's keep-alive timeout. And a pool would scan all its connections
    whenever a request begins or ends.

    Raises:
        StartError: If `engine_ca_file` is unusable.
    """

    def __init__(self, settings: WorkerSettings) -> None:
        self.url = settings.engine_url
        key = settings.engine_api_key.get_secret_value()
        self._headers = {"Authorization": f"Bearer {key}"} if key else None
        try:
            self._tls = ssl.create_default_context(cafile=settings.engine_ca_file)
        except OSError as error:
            raise StartError(f"{settings.engine_ca_file} is unusable ({error})", remedy="give a PEM file") from None

    def _connect(self) -> httpx2.AsyncClient:
        """Return the HTTP client for one request."""
        return httpx2.AsyncClient(
            base_url=self.url,
            headers=self._headers,
            verify=self._tls,
            trust_env=False,  # A proxy that is meant for downloads must not see prompts.
            timeout=httpx2.Timeout(None, connect=_CONNECT_TIMEOUT_S),  # The worker's watchdog times the streams.
        )

    async def get(self, path: str) -> httpx2.Response:
        """Return the response, whatever its status. Raises `ServerError` if there is none."""
        return await self._send("GET", path, timeout=_GET_TIMEOUT_S)

    async def _send(self, method: str, path: str, **options: Any) -> httpx2.Response:
        """Send a request whose response is not streamed. `options` are those of `httpx2.AsyncClient.request`."""
        try:
            async with self._connect() as http:
                return await http.request(method, path, **options)
        except (httpx2.HTTPError, OSError) as error:
            raise ServerError(f"no answer from the vLLM server ({_describe(error)})") from error

    async def count_ranks(self, model: str) -> int:
        """Return the number of data-parallel ranks, by requesting a rank that cannot exist.

        The server's refusal states the valid range. Its metrics show the ranks too, but may be turned off. If a proxy
        drops the header, the result is 1.

        Raises:
            ServerError: If there is no response.
        """
        # The request is not streamed, because the server would then log a traceback.
        body = {"model": model, "prompt": [0], "max_tokens": 1}
        response = await self._send("POST", "/v1/completions", json=body, headers={_RANK_HEADER: str(_IMPOSSIBLE_RANK)})
        refusal = _UNKNOWN_RANK.match(_error_message(_parse(response.content)))
        return int(refusal[1]) if refusal else 1

    async def complete(self, body: Json, rank: int | None = None) -> AsyncGenerator[Json, None]:
        """Yield the events of a streamed completion. Closing the generator aborts the request.

        Args:
            body: The request.
            rank: The data-parallel rank that must run it. With None, the server chooses.

        Raises:
            InvalidJobError: If the server refuses the request as invalid.
            ServerError: If it fails the request, or the stream breaks off.
        """
        headers = {} if rank is None else {_RANK_HEADER: str(rank)}
        try:
            async with (
                self._connect() as http,
                http.stream("POST", "/v1/completions", json=body, headers=headers) as response,
            ):
                if response.status_code != httpx2.codes.OK:
                    raise _refusal(response.status_code, _parse(await response.aread()), body)

                async for line in _lines(response.aiter_bytes()):
                    if not line.startswith(b"data:"):
                        continue
                    data = line.removeprefix(b"data:").strip()
                    if data == b"[DONE]":
                        return
                    event = _parse(data)
                    if isinstance(event.get("error"), dict):  # vLLM runs some checks only after sending status 200.
                        raise _refusal(event["error"].get("code"), event, body)
                    yield event
        except (httpx2.HTTPError, OSError) as error:
            raise ServerError(f"the connection to the vLLM server failed ({_describe(error)})") from error
        raise ServerError("the vLLM server's stream ended early")


async def _lines(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Split at line feeds only. The HTTP library would also split at Unicode line breaks in generated text."""
    partial = bytearray()
    async for chunk in chunks:
        *complete, rest = chunk.split(b"\n")
        for line in complete:
            yield bytes(partial) + line
            partial.clear()
        partial += rest
        if len(partial) > _MAX_EVENT_BYTES:
            raise ServerError(f"an event from the vLLM server exceeds {_MAX_EVENT_BYTES} bytes")


def _parse(data: bytes) -> Json:
    """Return a JSON object, or an empty one for anything else, such as a proxy's error page."""
    try:
        value = json.loads(data)
    except ValueError:
        return {}
    return value if isinstance(value, dict) else {}


def _error_message(answer: Mapping[str, Any]) -> str:
    return str(answer["error"].get("message", "")) if isinstance(answer.get("error"), dict) else ""


def _refusal(status: object, answer: Mapping[str, Any], body: Json) -> Exception:
    """Return the exception for an error response to `body`. It reaches logs and traces, so it has no tenant data."""
    message = _error_message(answer)
    if _UNKNOWN_RANK.match(message):
        return ServerError("the vLLM server has fewer data-parallel ranks than before; restart the worker")
    if status not in _INVALID_STATUSES:
        return ServerError(f"the vLLM server answered with status {status}; see its log")
    if "structured_outputs" in body and "grammar" in message.lower():
        return InvalidJobError("the vLLM server cannot compile the grammar; simplify it")

    # vLLM quotes a request's input only inside braces or on further lines, so the text before those is safe.
    safe_part = re.split(r"[{\n]", message, maxsplit=1)[0]
    summary = safe_part[:_MAX_MESSAGE_CHARS].strip() or f"status {status}"
    return InvalidJobError(f"the vLLM server refused the request: {summary}")


def _describe(error: Exception) -> str:
    return str(error) or type(error).__name__
