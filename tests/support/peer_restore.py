"""Make one worker read KV cache from another. A router would choose the source by the machine's speed."""

from __future__ import annotations

import random

import grpc

from segue.continuation.chunking import CHUNK_TOKENS
from segue.continuation.tenancy import DEFAULT_TENANT
from segue.contracts.v1 import catalog_pb2_grpc, chunks_pb2, worker_pb2, worker_pb2_grpc
from segue_cli.embedded.polling import poll
from tests.support.router_client import Tenant, generate_request

_CHUNKS = 2
_TIMEOUT_S = 120
_TENANT = Tenant(DEFAULT_TENANT, "0" * 64)


async def check_restore_from_peer(
    model: str, seed: int, *, catalog: grpc.aio.Channel, sender: grpc.aio.Channel, receiver: grpc.aio.Channel
) -> None:
    """Run a random prompt on the sender, and then on the receiver with the sender as its only source.

    With TLS, the channels need the operator's certificate.
    """
    prompt = random.Random(seed).choices(range(10, 200), k=_CHUNKS * CHUNK_TOKENS + 3)

    def generate(worker: grpc.aio.Channel, chain: list[chunks_pb2.ChunkEntry]) -> grpc.aio.UnaryStreamCall:
        request = generate_request(model, _TENANT, prompt, deadline_ms=1_000 * _TIMEOUT_S).request
        offer = worker_pb2.WorkerGenerateRequest(request=request, chain=chain)
        return worker_pb2_grpc.WorkerStub(worker).Generate(offer, timeout=_TIMEOUT_S)

    async for _ in generate(sender, chain=[]):
        pass
    description = await worker_pb2_grpc.WorkerStub(sender).Describe(worker_pb2.DescribeRequest(), timeout=_TIMEOUT_S)
    endpoint = description.endpoint
    lookup = chunks_pb2.LookupRequest(fingerprint=endpoint.models[0], tenant_salt=_TENANT.salt, tokens=prompt)
    async for _ in poll("the catalog lists the prompt's chunks", _TIMEOUT_S):
        found = await catalog_pb2_grpc.CatalogStub(catalog).Lookup(lookup, timeout=_TIMEOUT_S)
        chain = found.entries[:_CHUNKS]
        if len(chain) == _CHUNKS:
            break

    for entry in chain:
        for receipt in entry.chunk.receipts:
            entry.replicas.add(worker=endpoint.worker, group=receipt.group)
        entry.chunk.ClearField("receipts")
    events = [event async for event in generate(receiver, chain)]
    shares = events[-1].result.usage.restored_by_tier
    assert len(shares) == 1 and "PEER" in str(shares[0]) and shares[0].tokens == _CHUNKS * CHUNK_TOKENS, events[-1]
