"""A memory-only tenant gets cache hits, standby copies and peers' restores, and leaves nothing in any file."""

from __future__ import annotations

import json
import random
from collections.abc import Sequence
from itertools import count
from pathlib import Path

import pytest

from segue.continuation import tenancy
from segue.continuation.chunking import CHUNK_TOKENS
from segue.contracts.v1 import common_pb2
from segue.token_ids import TokenIds
from segue_cli.embedded.cluster import WorkerHandle
from segue_cli.embedded.polling import poll
from tests.e2e.support import (
    TIMEOUT_S,
    assert_history_reused,
    deploy_tiny,
    kill,
    next_turn,
    print_log,
    random_prompt,
    recorded_attempts,
    withhold,
)
from tests.support.deployment import Deployment
from tests.support.files import files_under, read_if_present
from tests.support.handovers import prefetches_of, wait_for_handover
from tests.support.keys import hashed
from tests.support.output_gate import OutputGate
from tests.support.standbys import (
    STANDBY_SETTINGS,
    StandbyCopy,
    assert_resumed_from_ram,
    held_chunks,
    wait_for_copy,
    with_distant_peers,
)
from tests.support.streams import RecordedStream, record_stream

pytestmark = pytest.mark.slow

HELD_AT = 12
STREAM = {"max_tokens": 3 * HELD_AT, "ignore_eos": True}
# A token of the tiny model takes 1 KiB. Shorter conversations get no standby copy, so that only a peer has them.
SETTINGS = STANDBY_SETTINGS | {
    "standby_min_tokens": str(3 * CHUNK_TOKENS),
    "kv_cache_bytes": "3MiB",
    "ram_bytes": "8MiB",
    "max_context": "2048",
    "max_num_batched_tokens": "256",
    "shutdown_grace_s": "300",
}
NEEDLE_TOKENS = 16


class Client:
    """One tenant, whose API key is its name. It remembers the byte strings that would betray its conversations."""

    def __init__(self, deployment: Deployment, tenant: str) -> None:
        self._deployment = deployment
        self._tenant = tenant
        self.secret = random.Random(tenant).randbytes(32).hex()  # No two tenants' texts have a run in common.
        # Every object of KV cache, response and image has the owner id in its key, however its content is encoded.
        self.owner = tenancy.owner(tenancy.salt(tenant, bytes.fromhex(deployment.cluster.tenant_secret)))
        self.token_runs: set[bytes] = set()

    def log_in(self) -> None:
        self._deployment.http.headers["x-api-key"] = self._tenant

    def note(self, tokens: Sequence[int]) -> None:
        """Remember the start of each chunk, packed as in stored objects, as in protobuf and as text."""
        for start in range(0, len(tokens) - NEEDLE_TOKENS, CHUNK_TOKENS):
            run = list(tokens[start : start + NEEDLE_TOKENS])
            varints = common_pb2.TokenRun(tokens=run).SerializeToString()[2:]
            self.token_runs |= {TokenIds(run).data, varints, str(run)[1:-1].encode()}

    def prompt(self, length: int, seed: int) -> list[int]:
        tokens = random_prompt(length, seed)
        self.note(tokens)
        return tokens

    async def respond(self) -> dict[str, object]:
        """Send the secret to the Responses API, and ask that it be stored."""
        deployment = self._deployment
        body = {"model": deployment.model, "input": self.secret * 10, "max_output_tokens": 4, "store": True}
        url = deployment.cluster.base_url + "/responses"
        reply = await deployment.http.post(url, json=body, headers={"x-segue-token-ids": "1"})
        response = reply.raise_for_status().json()
        self.note(response["segue"]["prompt_token_ids"][NEEDLE_TOKENS:])  # All tenants share the template's start.
        return dict(response)

    def traces_in(self, contents: Sequence[bytes]) -> set[str]:
        needles = {"text": {self.secret.encode()}, "tokens": self.token_runs, "owner": {self.owner.encode()}}
        return {kind for kind, runs in needles.items() if any(run in data for data in contents for run in runs)}


def contents_of(folder: Path) -> list[bytes]:
    """Return the path and the content of each file."""
    return [data for path in files_under(folder) for data in (bytes(path), read_if_present(path))]


async def survive_a_kill(deployment: Deployment, gate: OutputGate, client: Client) -> None:
    copies: list[StandbyCopy] = []

    async def kill_once(_stream: RecordedStream) -> None:
        if not copies:
            copies.append(await wait_for_copy(deployment, 3 * CHUNK_TOKENS))
            await kill(copies[0].primary.child)
            gate.open()

    gate.hold_at(HELD_AT)
    stream = await record_stream(deployment, client.prompt(3 * CHUNK_TOKENS + 2, seed=1), STREAM, kill_once)
    stream.assert_complete()
    assert_resumed_from_ram(stream.served, copies)


async def converse_and_evict(deployment: Deployment, worker: WorkerHandle, client: Client) -> None:
    """Hold a long conversation, push it out of the device, and then overfill RAM."""
    seeds = count(100)

    async def send_long_prompt() -> None:
        (await record_stream(deployment, client.prompt(2_000, next(seeds)), {"max_tokens": 1})).assert_complete()

    answer = await deployment.api.complete(client.prompt(600, seed=2), max_tokens=24)
    for seed in (3, 4, 5):
        previous = answer
        answer = await next_turn(deployment, previous, seed, new_tokens=300)
        assert_history_reused(previous, answer)
    client.note(answer.all_tokens)

    for _ in range(2):
        await send_long_prompt()
    from_ram = await next_turn(deployment, answer, seed=6)
    assert from_ram.served.tier == "ram", from_ram.served.attempt_details

    earlier_chunks = await held_chunks(worker)
    async for _ in poll("RAM has evicted a chunk", TIMEOUT_S):
        await send_long_prompt()
        if earlier_chunks - await held_chunks(worker):
            break


async def hand_over(
    deployment: Deployment, gate: OutputGate, leaving: WorkerHandle, staying: WorkerHandle, client: Client
) -> None:
    """Drain a worker under a stream, whose successor must read the KV cache from that peer."""
    signalled: list[str] = []

    async def drain_once(stream: RecordedStream) -> None:
        if not signalled:
            signalled.append(stream.request_id)
            await withhold(deployment, staying.name, resume=True)
            await deployment.admin.wait_for_worker(staying.name)
            leaving.child.request_stop()

    gate.hold_at(HELD_AT, worker=leaving.name)
    stream = await record_stream(deployment, client.prompt(2 * CHUNK_TOKENS + 8, seed=9), STREAM, drain_once)
    stream.assert_complete()
    assert stream.served["worker"] == staying.name
    await wait_for_handover(deployment, stream.request_id)
    prefetch = (await prefetches_of(deployment, stream.request_id))[0]
    assert [part.tier for part in prefetch.attempts[-1].usage.restored_by_tier] == [common_pb2.TIER_PEER]
    gate.open()
    await leaving.child.wait_ended(TIMEOUT_S)


async def test_no_file_holds_a_memory_only_tenants_conversations(tmp_path: Path) -> None:
    state = tmp_path / "state"
    keys = tmp_path / "keys.json"
    tenants = {"private": "private", "control": "control"}
    keys.write_text(json.dumps({"keys": hashed(tenants), "limits": {"private": {"memory_only": True}}}))
    gate = OutputGate(tmp_path / "gate")
    log: list[str] = []

    def record_line(process: str, line: str) -> None:
        print_log(process, line)
        log.append(line)

    options = {"worker_settings": SETTINGS, "ingress_settings": {"keys_file": str(keys)}}
    with gate.on_all_workers(with_distant_peers):
        async with deploy_tiny(record_line, state=state, workers=3, restart=False, **options) as deployment:
            private = Client(deployment, "private")
            control = Client(deployment, "control")

            private.log_in()
            await survive_a_kill(deployment, gate, private)
            first, second = (worker for worker in deployment.cluster.workers.values() if worker.child.pid is not None)
            await withhold(deployment, second.name)
            await converse_and_evict(deployment, first, private)
            assert (await private.respond())["store"] is False
            await hand_over(deployment, gate, first, second, private)

            control.log_in()
            response = await control.respond()
            await recorded_attempts(deployment, response["segue"]["request_id"])
            second.child.request_stop()  # Its drain uploads all that may be uploaded.
            await second.child.wait_ended(TIMEOUT_S)
            spans = repr(deployment.spans.spans)

    # The search finds an ordinary tenant wherever Segue stores its data.
    assert control.traces_in(contents_of(state / "workers")) == {"tokens", "owner"}
    assert control.traces_in(contents_of(state / "s3")) == {"text", "tokens", "owner"}
    assert "owner" in control.traces_in(contents_of(state / "etcd"))

    assert private.traces_in(contents_of(tmp_path)) == set()
    # The router logs the owner of a request that has lost its worker.
    assert private.traces_in([text.encode() for text in (*log, spans)]) <= {"owner"}
    drains = [line for line in log if "drained" in line and "unpublished" in line]
    assert len(drains) == 2
    assert all("unpublished=0" in line for line in drains), drains
