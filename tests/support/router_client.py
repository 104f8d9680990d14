"""Call `Router.Generate` directly, which lets a test act as any tenant without configuring API keys."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass

from segue.continuation.tenancy import salt
from segue.contracts.v1 import common_pb2, router_pb2, router_pb2_grpc

_TIMEOUT_S = 120.0


@dataclass(frozen=True)
class Tenant:
    """A tenant's name, and the cluster's tenant secret in hex."""

    name: str
    secret: str

    @property
    def salt(self) -> str:
        return salt(self.name, bytes.fromhex(self.secret))


@dataclass(frozen=True)
class Answer:
    """A completed request. `fingerprint` identifies the model that generated it."""

    fingerprint: str
    tokens: list[int]
    usage: common_pb2.Usage
    served: router_pb2.Served
    ttft_ms: float


class NotCompletedError(RuntimeError):
    """A request failed or was cancelled."""


def generate_request(
    model: str, tenant: Tenant, tokens: Sequence[int], max_tokens: int = 1, deadline_ms: int = 0
) -> router_pb2.GenerateRequest:
    """Build a greedy request for `max_tokens` tokens with a random id. A deadline of 0 selects the router's default."""
    request = common_pb2.GenerationRequest(
        request_id=secrets.token_hex(8),
        tenant=tenant.name,
        tenant_salt=tenant.salt,
        model=model,
        tokens=tokens,
        output_start=len(tokens),
        max_new_tokens=max_tokens,
        deadline_ms=deadline_ms,
    )
    return router_pb2.GenerateRequest(request=request)


async def generate(
    router: router_pb2_grpc.RouterStub, model: str, tenant: Tenant, tokens: Sequence[int], max_tokens: int = 1
) -> Answer:
    """Generate `max_tokens` tokens greedily. Raises NotCompletedError or grpc.aio.AioRpcError on failure."""
    call = generate_request(model, tenant, tokens, max_tokens)
    start = time.perf_counter()
    ttft_ms = 0.0
    output = list[int]()
    fingerprint = ""
    async for delivery in router.Generate(call, timeout=_TIMEOUT_S):
        match delivery.WhichOneof("event"):
            case "tokens":
                ttft_ms = ttft_ms or (time.perf_counter() - start) * 1e3
                output += delivery.tokens.tokens
                fingerprint = delivery.tokens.fingerprint
            case "completed":
                return Answer(fingerprint, output, delivery.completed.usage, delivery.completed.served, ttft_ms)
            case other:
                raise NotCompletedError(f"{call.request.request_id}: {other}: {delivery}")
    raise NotCompletedError(f"{call.request.request_id}: the stream ended without a terminal delivery")
