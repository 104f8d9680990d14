"""A worker on a spot node gets SIGTERM in mid-stream, with 25 s of grace and a store that cannot take everything."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Mapping, Sequence

import pytest

from segue.continuation.tenancy import DEFAULT_TENANT, salt
from segue.contracts.v1 import chunks_pb2, common_pb2
from segue.protocol.catalog_facts import Model
from segue.protocol.wire.convert import from_proto
from segue_cli.admin_client import client_assignments, describe
from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.polling import poll
from segue_cli.embedded.services import ServiceAddress, service_spec
from segue_cli.exactness import Generation, ReferenceModel
from tests.e2e.support import SAMPLED, TIMEOUT_S, deploy_tiny, random_prompt, wait_for_pool, withhold
from tests.support import spot_node
from tests.support.deployment import Deployment
from tests.support.fault_proxy import Direction, FaultProxy
from tests.support.handovers import prefetches_of, wait_for_handover
from tests.support.streams import RecordedStream, record_stream

GRACE_S = 25
CHUNK_TOKENS = 256
PREFIX_CHUNKS = 3
USED_ONCE_CHUNKS = 6
OUTPUT_TOKENS = 400  # The spot worker needs more than the grace period for them.


async def durable_chunks(deployment: Deployment, model: Model, tokens: Sequence[int]) -> int:
    tenant_salt = salt(DEFAULT_TENANT, bytes.fromhex(deployment.cluster.tenant_secret))
    lookup = chunks_pb2.LookupRequest(fingerprint=model.fingerprint, tenant_salt=tenant_salt, tokens=tokens)
    return len((await deployment.admin.catalog.Lookup(lookup, timeout=TIMEOUT_S)).entries)


@pytest.mark.long
async def test_a_short_notice_loses_no_stream_and_no_reused_prefix(
    reference: ReferenceModel, monkeypatch: pytest.MonkeyPatch, soak: bool
) -> None:
    store = FaultProxy("127.0.0.1", 0)

    def spec(service: str, address: ServiceAddress, settings: Mapping[str, str], **options) -> ChildSpec:
        if options["name"] != "worker-0":
            return service_spec(service, address, settings, **options)
        store.targets = [("127.0.0.1", int(settings["s3_endpoint"].rpartition(":")[2]))]
        own = {
            "s3_endpoint": f"http://{store.address}",
            "shutdown_grace_s": str(GRACE_S),
            "upload_bytes_per_s": "1",  # Only the first chunk is uploaded before the drain.
            "lanes": "2",
        }
        return spot_node.on_spot_node(service_spec(service, address, {**settings, **own}, **options))

    monkeypatch.setattr("segue_cli.embedded.cluster.service_spec", spec)
    async with store, deploy_tiny(restart=False) as deployment:
        spot, other = deployment.cluster.workers.values()
        model = from_proto(Model, (await describe(spot.target)).models[0])
        await withhold(deployment, other.name)
        # The prompts that are used once come first, so that uploading the oldest chunks would save none of the others.
        used_once = [random_prompt(USED_ONCE_CHUNKS * CHUNK_TOKENS + 1, seed) for seed in (9_000, 9_001)]
        reused = [random_prompt(PREFIX_CHUNKS * CHUNK_TOKENS, seed) for seed in (9_002, 9_003)]
        for prompt in (*used_once, *([*prefix, token] for token in (7, 8) for prefix in reused)):
            assert (await deployment.api.complete(prompt, max_tokens=1)).served.worker == spot.name

        decoding: set[str] = set()

        async def note(stream: RecordedStream) -> None:
            decoding.add(stream.request_id)

        # Two streams decode. The third waits for a lane, and moves after its first token.
        samplings = [{}, SAMPLED, {}]
        fields = {"max_tokens": OUTPUT_TOKENS, "ignore_eos": True}
        async with asyncio.TaskGroup() as tasks:
            prompts = [random_prompt(2 * CHUNK_TOKENS + 8, 9_004 + n) for n in range(3)]
            recordings = [
                tasks.create_task(record_stream(deployment, prompt, {**fields, **sampling}, note))
                for prompt, sampling in zip(prompts, samplings, strict=True)
            ]
            async for _ in poll("the streams have reached the spot worker"):
                if len(decoding) == 2 and len(await client_assignments(spot)) == 3:
                    break
            had_tokens = set(decoding)
            await withhold(deployment, other.name, resume=True)
            await wait_for_pool(deployment, lambda pool: all(endpoint.active for endpoint in pool.endpoints))
            assert [await durable_chunks(deployment, model, prefix) for prefix in reused] == [0, 0]

            # The spare chunk covers the headers.
            chunk_bytes = sum(group.stored_bytes(CHUNK_TOKENS) for group in model.groups)
            budget = (len(reused) * PREFIX_CHUNKS + 1) * chunk_bytes
            store.cut_after(budget, frozenset({Direction.UP}))
            spot.child.kill(signal.SIGTERM)

        streams = [recording.result() for recording in recordings]
        for stream in streams:
            stream.assert_complete()
            assert (len(stream.tokens), stream.served["worker"]) == (OUTPUT_TOKENS, other.name)
            await wait_for_handover(deployment, stream.request_id)
            last_attempt = stream.served["attempt_details"][-1]
            assert (last_attempt["tier"], last_attempt["restored_tokens"]) == ("gpu", 0)
            assert last_attempt["cached_tokens"] >= 2 * CHUNK_TOKENS
        for request_id in had_tokens:
            first_prefetch = (await prefetches_of(deployment, request_id))[0]
            assert [part.tier for part in first_prefetch.attempts[-1].usage.restored_by_tier] == [common_pb2.TIER_PEER]
        for prefix in reused:
            await deployment.admin.wait_until_durable(prefix)

        if not soak:
            spot.child.kill(spot_node.END_GRACE)
        await spot.child.wait_ended(TIMEOUT_S)
        assert spot.child.exit_code == 0
        assert any("drained" in line and "cancelled=0" in line for line in spot.child.last_lines), spot.child.last_lines
        # The store's limit was in effect, because it did not take everything.
        durable = sum([await durable_chunks(deployment, model, prompt) for prompt in used_once])
        assert durable < len(used_once) * USED_ONCE_CHUNKS

        answers = [await deployment.api.complete([*prefix, 9], max_tokens=8) for prefix in reused]
        for answer in answers:
            restored = {tier: share.tokens for tier, share in answer.served.restored_by_tier.items()}
            assert (answer.served.worker, restored) == (other.name, {"object": PREFIX_CHUNKS * CHUNK_TOKENS})
        generations = [
            Generation(stream.request_id, stream.prompt, stream.tokens, sampling)
            for stream, sampling in zip(streams, samplings, strict=True)
        ]
        assert not await reference.errors([*generations, *(answer.generation for answer in answers)])
