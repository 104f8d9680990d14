"""KV cache is never shared between tenants or between model variants."""

from __future__ import annotations

import secrets
import shutil
from contextlib import aclosing
from pathlib import Path

import pytest
from safetensors.numpy import load_file, save_file

from segue.continuation.tenancy import owner
from segue.contracts.v1 import registration_pb2
from segue_cli.admin_client import AdminClient
from segue_cli.cache.client import iter_chunks
from segue_cli.embedded.cluster import ClusterSpec, run_cluster
from segue_cli.embedded.models import default_cache, prepare
from segue_cli.embedded.polling import poll
from segue_cli.exactness import Generation, ReferenceModel, reference_model
from tests.e2e.support import TIMEOUT_S, print_log, random_prompt
from tests.support.deployment import RELAXED_WORKER_SETTINGS, Deployment
from tests.support.router_client import Tenant, generate

pytestmark = pytest.mark.slow


async def first_chunk_hashes(admin: AdminClient, count: int, **filters: str) -> set[str]:
    """Wait until the first chunks of `count` prompts are published, and return their hashes."""
    async for _ in poll(f"{count} prompts are published for {filters}"):
        found = {listed.chunk.hash async for listed in iter_chunks(admin.catalog, **filters) if listed.chunk.start == 0}
        if len(found) >= count:
            break
    return found


async def test_tenants_share_no_cache_and_appear_in_no_telemetry(deployment: Deployment) -> None:
    cluster = deployment.cluster
    admin = deployment.admin
    tenants = [Tenant(f"tenant-{secrets.token_hex(6)}", cluster.tenant_secret) for _ in range(2)]
    prompt = random_prompt(600, seed=44)
    stored = []
    for tenant in tenants:
        assert (await generate(admin.router, deployment.model, tenant, prompt)).usage.cached_tokens == 0
        stored.append(await first_chunk_hashes(admin, count=1, owner=owner(tenant.salt)))
        assert (await generate(admin.router, deployment.model, tenant, prompt)).usage.cached_tokens > 0
    assert stored[0].isdisjoint(stored[1])

    workers = cluster.workers.values()
    urls = [*cluster.metrics_urls.values(), *(worker.metrics_url for worker in workers)]
    telemetry = [(await deployment.http.get(url)).text for url in urls]
    telemetry += map(str, deployment.spans.spans)
    for child in (cluster.catalog, *cluster.routers, *(worker.child for worker in workers)):
        telemetry += child.last_lines
    for tenant in tenants:
        assert not [text for text in telemetry if tenant.name in text or tenant.salt in text]


def copy_with_other_weights(source: Path, destination: Path) -> Path:
    """Reverse the embedding rows, which changes every answer but neither the architecture nor the tokenizer."""
    shutil.copytree(source, destination)
    weights = load_file(destination / "model.safetensors")
    weights["model.embed_tokens.weight"] = weights["model.embed_tokens.weight"][::-1].copy()
    save_file(weights, destination / "model.safetensors", metadata={"format": "pt"})
    return destination


@pytest.mark.long
async def test_two_variants_behind_one_name_keep_their_caches_apart(
    tmp_path: Path, reference: ReferenceModel, soak: bool
) -> None:
    tiny_folder = await prepare("tiny", default_cache(), lambda _step, _fraction: None)
    other_folder = copy_with_other_weights(tiny_folder, tmp_path / "other")
    spec = ClusterSpec(
        state=tmp_path / "state",
        models=("tiny", str(other_folder)),
        workers=1,
        device="cpu",
        threads=1,
        restart=False,
        worker_settings=RELAXED_WORKER_SETTINGS,
    )
    prompts = [random_prompt(300 + 10 * seed, seed) for seed in range(40 if soak else 3)]
    generations: dict[str, list[Generation]] = {"tiny": [], "other": []}

    async with run_cluster(spec, print_log) as cluster, aclosing(AdminClient(cluster, "tiny")) as admin:
        tenant = Tenant("tenant", cluster.tenant_secret)
        variants: dict[str, str] = {}  # The served name of each fingerprint.
        for name in generations:
            resolved = await admin.catalog.ResolveName(
                registration_pb2.ResolveNameRequest(name=name), timeout=TIMEOUT_S
            )
            variants[resolved.models[0].fingerprint] = name
        await admin.catalog.SetName(
            registration_pb2.SetNameRequest(name="both", fingerprints=list(variants)), timeout=TIMEOUT_S
        )

        async def complete(name: str, prompt: list[int]) -> tuple[str, bool]:
            """Return the variant that answered, and whether it reused any KV cache."""
            answer = await generate(admin.router, name, tenant, prompt, max_tokens=12)
            variant = variants[answer.fingerprint]
            generations[variant].append(Generation(name, prompt, answer.tokens))
            return variant, answer.usage.cached_tokens > 0

        for prompt in prompts:
            assert await complete("tiny", prompt) == ("tiny", False)
            assert await complete("other", prompt) == ("other", False)
            # Both variants have the prompt now, so the router may choose either. Its cache must hit.
            assert await complete("both", prompt) in {("tiny", True), ("other", True)}
        stored = [await first_chunk_hashes(admin, len(prompts), fingerprint=fingerprint) for fingerprint in variants]
        assert stored[0].isdisjoint(stored[1])

        tiny_worker = cluster.workers["worker-0"].child
        tiny_worker.kill()
        await tiny_worker.wait_ended(TIMEOUT_S)
        assert await complete("both", prompts[-1]) == ("other", True)

    assert not await reference.errors(generations["tiny"])
    async with reference_model(other_folder) as other_reference:
        assert not await other_reference.errors(generations["other"])
        for generation in generations["tiny"]:
            assert await other_reference.errors([generation]), "the variants must give different answers"
