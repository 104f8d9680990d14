"""Put the real remote engine in front of a simulated vLLM server. Only HTTP and the startup probes are left out."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from collections.abc import Sequence as SequenceOf
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, nullcontext
from itertools import islice
from typing import Any

import httpx2

from benchmarks.support.busy_fleet.vllm_server import Sequence, VllmServer
from segue.image_rules import TextOnly
from segue.protocol.common import GenerationRequest
from segue_worker.engines.base import EngineInfo
from segue_worker.engines.echo.model import echo_model, echo_tokens
from segue_worker.engines.remote.answer import Server
from segue_worker.engines.remote.client import Client
from segue_worker.engines.remote.completions import Json, request_body
from segue_worker.engines.remote.engine import RemoteEngine
from segue_worker.engines.remote.factory import LAYOUT
from segue_worker.engines.remote.probes import Capabilities, ServedModel
from segue_worker.settings import WorkerSettings

_MODEL = "echo"
_VOCAB = 65_536


def body_with_request(request: GenerationRequest, vocab: int, *, seeded: bool) -> Json:
    """Replace `request_body`. To continue an echo, the server must know where a resumed answer's prompt ends."""
    return request_body(request, vocab, seeded=seeded) | {"prompt": request}


class _MemoryClient(Client):
    """Calls the server directly. It is also its own connection, for the health checks."""

    def __init__(self, settings: WorkerSettings, server: VllmServer) -> None:
        super().__init__(settings)
        self._server = server
        self._success = httpx2.Response(httpx2.codes.OK)

    def connect(self) -> Any:
        return nullcontext(self)

    async def request(self, method: str, path: str, **options: object) -> httpx2.Response:
        return httpx2.Response(httpx2.codes.OK, text=self._server.metrics()) if path == "/metrics" else self._success

    async def complete(
        self,
        body: Json,
        rank: int | None = None,
        on_accepted: Callable[[], None] = lambda: None,
        images: SequenceOf[object] = (),
    ) -> AsyncGenerator[Json]:
        request = body["prompt"]
        remaining = request.max_new_tokens
        tokens = request.tokens + list(islice(echo_tokens(request), remaining))
        sequence = Sequence(tokens, length=len(request.tokens), salt=body["cache_salt"])
        on_accepted()
        async with aclosing(self._server.generate(sequence)) as outputs:
            async for output in outputs:
                remaining -= len(output)
                yield {"choices": [{"token_ids": output, "finish_reason": None if remaining else "length"}]}
        yield {"choices": [], "usage": {"prompt_tokens_details": {"cached_tokens": sequence.cached_tokens}}}


async def connect_engine(settings: WorkerSettings, server: VllmServer) -> RemoteEngine:
    """Build the engine that `load_remote_engine` would build for a server with the flags of docs/remote.md."""
    assert settings.max_context is not None
    client = _MemoryClient(settings, server)
    model = echo_model(_MODEL, settings.max_context, _VOCAB, LAYOUT)
    info = EngineInfo(
        model=model,
        served_model_name=_MODEL,
        layout=LAYOUT,
        page_size=LAYOUT.chunking.chunk_tokens,
        lanes=settings.lanes,
        max_num_batched_tokens=settings.max_num_batched_tokens,
        folder=None,
        images=TextOnly("it is simulated"),
        allows_overtaking=False,
    )
    capabilities = Capabilities(
        version="",
        ranks=1,
        cache_tokens=await client.kind.cache_tokens(client.get),
        reports_cached_tokens=True,
        follows_grammars=True,
        draws_by_position=True,
        takes_logit_bias=True,
    )
    connection = Server(
        client=client,
        models={model.fingerprint: ServedModel(_MODEL, root=_MODEL, max_context=model.max_context)},
        vocab=_VOCAB,
        capabilities=capabilities,
        offloads=await client.kind.offloads(client.get),
        grammar_tokenizer=None,
        grammar_threads=ThreadPoolExecutor(1),
        cache_version=0,
        images=None,
    )
    return RemoteEngine(info, connection, settings.effective_engine_timeout_s)
