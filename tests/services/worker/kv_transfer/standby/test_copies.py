"""Standby copies between workers' real storage, over their peer ports."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from itertools import count
from unittest.mock import patch

import pytest

from segue.continuation.layout import STATE_WINDOW, Layout, OpaqueGroup
from segue.contracts.v1.standby_pb2 import StandbyRequest
from segue.protocol.catalog_facts import Chunk, ChunkEntry
from segue.protocol.common import AssignmentId, GenerationRequest, Tier
from segue.token_ids import TokenIds
from segue_worker.kv_transfer.catalog.client import CatalogClient
from segue_worker.kv_transfer.cleanup import cleaner as cleaner_module
from segue_worker.kv_transfer.cleanup.cleaner import CacheCleaner
from segue_worker.kv_transfer.settings import max_chunk_bytes
from segue_worker.kv_transfer.standby import conversations, copies, primary
from segue_worker.kv_transfer.standby.chunks import Chunks
from segue_worker.kv_transfer.tiers.errors import (
    BusyPeerError,
    ServerFailedError,
    StaleEpochError,
    TierFullError,
    UnreachableError,
)
from tests.services.worker.kv_transfer.support.fake_engine import FULL, WINDOWED, Model, llama_layout, random_tokens
from tests.services.worker.kv_transfer.support.faults import sampled, stalled
from tests.services.worker.kv_transfer.support.harness import RAM_BYTES, TIMEOUT_S, StorageWorker, until_equal
from tests.support.polling import until

CHUNKS = 6
PROMPT = random_tokens(CHUNKS * 256 + 10)
DENSE = llama_layout(layers=1)
CHUNK_BYTES = max_chunk_bytes(DENSE)
ATTEMPTS = (AssignmentId(f"request-{number}", 1) for number in count())


@pytest.fixture
def start(start_worker, monkeypatch):
    """Start workers that ask for their copies often. By default, no timer ends a copy or gives a standby up."""
    monkeypatch.setattr(primary, "_ROUND_S", 0.01)
    monkeypatch.setattr(primary, "_TIMEOUT_S", TIMEOUT_S)
    monkeypatch.setattr(conversations, "RENEW_S", 0.01)
    monkeypatch.setattr(conversations, "AVOID_S", 0.05)
    monkeypatch.setattr(conversations, "UNANSWERED_S", math.inf)
    monkeypatch.setattr(conversations, "BETWEEN_TURNS_S", math.inf)
    monkeypatch.setattr(conversations, "FINISHED_AFTER_S", math.inf)
    monkeypatch.setattr(copies, "LEASE_S", 3_600)

    async def start(name: str, *, knows_purges: bool = True, **options) -> StorageWorker:
        defaults = {"ram_bytes": RAM_BYTES, "ssd_bytes": 0, "standby_min_tokens": 512}
        worker = await start_worker(name, **defaults | options)
        if knows_purges:
            worker.storage.cleanup_version = lambda owner: ""
        worker.storage.peer_server.epoch = await worker.register()
        return worker

    return start


def admit(worker: StorageWorker, tokens: Sequence[int] = PROMPT, model: Model | None = None) -> AssignmentId:
    """Admit a request, and compute its prompt."""
    model = model or worker.model
    ranges = model.ranges(tokens)
    assignment = next(ATTEMPTS)
    request = GenerationRequest("r", "m", TokenIds(tokens), len(tokens), 1, tenant_salt=model.salt)
    worker.storage.standby.note_started(assignment, request, [chunk.hash for chunk in ranges if not chunk.tail])
    worker.engine.compute(ranges)
    worker.enqueue(ranges)
    return assignment


async def until_copied(worker: StorageWorker, chunks: int = CHUNKS) -> None:
    await until(lambda: worker.storage.standby.running_tokens().copied == chunks * 256, f"{chunks} copied chunks")


async def until_asked(standby: StorageWorker, times: int = 5) -> None:
    """Wait for several further requests, in which time anything that they cause has begun."""
    with sampled(standby.storage.standby_copies, "_accept", lambda: None) as requests:
        await until(lambda: len(requests) >= times)


def held(worker: StorageWorker, tokens: Sequence[int] = PROMPT, group: str = FULL) -> list[int]:
    """Return the indices of the chunks of which RAM has one layer group."""
    in_ram = {key.hash for key in worker.ram.objects() if key.group == group}
    return [index for index, chunk in enumerate(worker.model.ranges(tokens)) if chunk.hash in in_ram]


def request_of(model: Model, **fields) -> bytes:
    valid = {"fingerprint": model.fingerprint, "owner": model.owner, "root": "ab" * 32, "tokens": bytes(1_024)}
    return StandbyRequest(**valid | fields).SerializeToString()


def pinned(worker: StorageWorker) -> int:
    return sum(entry.pinned for entry in worker.ram.entries())


def objects_read(worker: StorageWorker) -> int:
    return worker.peers.client.counts.transfers["read"]


async def test_a_copy_restores_from_ram_and_has_only_the_windows_that_it_needs(start):
    source = await start("primary")
    standby = await start("standby", ssd_bytes=1 << 30)
    with stalled(source.store, "put"):
        assignment = admit(source)
        await until_copied(source)
        assert held(standby) == list(range(CHUNKS))
        assert {4, 5} <= set(held(standby, group=WINDOWED))

        tokens = PROMPT + random_tokens(4 * 256, seed=1)
        source.storage.standby.note_tokens(assignment, tokens[len(PROMPT) :])
        ranges = source.prefill(tokens)
        await until_copied(source, CHUNKS + 4)

    await until(lambda: pinned(standby) == 10 + 2 + 2)  # The windows are those of the prompt's end and of the answer's.
    entries = [ChunkEntry(Chunk(each.hash, each.parent, each.start, each.end)) for each in ranges[:10]]
    assert standby.files() == []
    assert await standby.restore(entries, computed_by="primary", tokens=tokens) == [Tier.RAM] * 10
    assert source.ram.counts.transfers["read"] == 0  # A copy is not a cache hit.


async def test_a_copy_has_the_last_recurrent_state(start):
    state = OpaqueGroup(window=STATE_WINDOW, page_tokens=256, page_bytes=30_000)
    hybrid = Model(Layout((OpaqueGroup(window=None, page_tokens=256, page_bytes=4_000), state)))
    source = await start("primary", model=hybrid)
    standby = await start("standby", model=hybrid)
    admit(source)
    await until(lambda: len(standby.ram.objects()) == CHUNKS)
    await until_asked(standby)
    assert source.storage.standby.running_tokens().copied == 0  # The chunks are useless without a state.

    source.enqueue([replace(hybrid.ranges(PROMPT)[CHUNKS - 1], with_window=True)])
    await until_copied(source)
    assert held(standby, group=state.name) == [CHUNKS - 1]


def test_a_model_without_full_attention_is_copied_whole():
    layout = Layout((OpaqueGroup(window=256, page_tokens=16, page_bytes=1),))
    assert list(Chunks(layout, "", "", ["a", "b", "c"]).objects(3, [3]).values()) == [0, 1, 2]


async def test_only_a_worker_of_the_same_variant_with_the_setting_keeps_a_copy(start):
    source = await start("primary")
    others = [await start("variant", model=Model()), await start("off", standby_min_tokens=0)]
    admit(source)
    await until_asked(others[1])
    standby = await start("standby")
    await until_copied(source)
    assert held(standby) and not any(other.ram.objects() for other in others)


async def test_a_copy_outlasts_the_standbys_own_chunks_until_its_lease_ends(start):
    dense = Model(DENSE)
    source = await start("primary", model=dense)
    standby = await start("standby", model=dense, ram_bytes=16 * CHUNK_BYTES)
    source.storage.standby.note_released(admit(source))
    await until(lambda: pinned(standby) == CHUNKS)
    await source.aclose()
    copy = set(standby.ram.objects())

    standby.prefill(random_tokens(40 * 256, seed=1))
    await standby.wait_idle()
    assert standby.ram.occupancy().evicted_objects and copy <= set(standby.ram.objects())

    standby.storage.standby_copies.expire(math.inf)
    assert pinned(standby) == 0 and copy <= set(standby.ram.objects())
    standby.prefill(random_tokens(40 * 256, seed=2))
    await standby.wait_idle()
    assert copy.isdisjoint(standby.ram.objects())


async def test_the_standby_reads_again_only_what_it_has_lost(start):
    source = await start("primary")
    standby = await start("standby")
    admit(source)
    await until_copied(source)
    await until_asked(standby)
    before = objects_read(standby)

    standby.ram.remove(next(key for key in standby.ram.objects() if key.group == FULL))
    await until(lambda: len(held(standby)) == CHUNKS)
    await until_asked(standby)
    assert objects_read(standby) == before + 1


@pytest.mark.parametrize("departure", ["drain", "exit"])
async def test_a_new_standby_gets_from_s3_what_the_primary_has_evicted(start, monkeypatch, departure):
    source = await start("primary")
    first = await start("first")
    admit(source)
    await until_copied(source)
    await source.wait_idle()
    early_chunks = {chunk.hash for chunk in source.model.ranges(PROMPT)[:3]}
    source.storage.tiers.local.remove(lambda key: key.hash in early_chunks)

    second = await start("second")
    await until(lambda: second.peers.find("primary"))
    if departure == "drain":
        first.storage.standby.begin_drain()
        await until(lambda: pinned(first) == 0)
    else:
        await first.aclose()
        monkeypatch.setattr(conversations, "UNANSWERED_S", 0.5)
    await until(lambda: len(held(second)) == CHUNKS)
    assert second.store.counts.transfers["read"] == 3


async def test_a_copy_that_waits_for_s3_delays_no_other(start):
    source = await start("primary")
    admit(source)
    await source.wait_idle()
    first = await start("first")
    await until_copied(source)
    source.storage.tiers.local.remove(lambda key: True)

    second = await start("second")
    await until(lambda: second.peers.find("primary"))  # Otherwise the other copy would turn to S3 too.
    other_prompt = random_tokens(len(PROMPT), seed=1)
    with stalled(second.store, "read_into") as is_reading:
        first.storage.standby.begin_drain()
        await until(is_reading.is_set)
        admit(source, other_prompt)
        await until(lambda: len(held(second, other_prompt)) == CHUNKS)
        assert not held(second)
    await until_copied(source, 2 * CHUNKS)  # The windows have come from S3 too.


async def test_when_ram_is_short_some_conversations_go_without_and_nothing_is_copied_twice(start):
    dense = Model(DENSE)
    group = DENSE.groups[0].name
    source = await start("primary", model=dense)
    standby = await start("standby", model=dense, ram_bytes=30 * CHUNK_BYTES)
    prompts = [random_tokens(len(PROMPT), seed) for seed in range(4)]
    assignments = [admit(source, prompt) for prompt in prompts]
    await until_copied(source, 2 * CHUNKS)
    await until_asked(standby, times=50)
    assert sorted(len(held(standby, prompt, group)) for prompt in prompts) == [0, 0, CHUNKS, CHUNKS]
    assert objects_read(standby) == 2 * CHUNKS

    # A copy that outgrows the limit is given up, and another takes its place.
    grown = next(index for index, prompt in enumerate(prompts) if held(standby, prompt, group))
    source.storage.standby.note_tokens(assignments[grown], random_tokens(5 * 256))
    await until(lambda: objects_read(standby) == 3 * CHUNKS)
    await until_asked(standby, times=50)
    assert (objects_read(standby), pinned(standby)) == (3 * CHUNKS, 2 * CHUNKS)


async def until_finished(standby: StorageWorker, number: int) -> None:
    """Wait until the standby knows that this many of its copies belong to finished conversations."""
    kept = standby.storage.standby_copies._copies
    await until(lambda: sum(copy.request.finished for copy in kept.values()) == number)


@pytest.mark.parametrize("primary_of_answer", ["same", "other"])
async def test_a_running_answer_displaces_the_copy_of_a_finished_conversation(start, monkeypatch, primary_of_answer):
    dense = Model(DENSE)
    source = await start("primary", model=dense)
    standby = await start("standby", model=dense, ram_bytes=30 * CHUNK_BYTES)  # Two copies fit.
    for seed in (1, 2):
        source.storage.standby.note_released(admit(source, random_tokens(len(PROMPT), seed)))
    await until(lambda: pinned(standby) == 2 * CHUNKS)
    if primary_of_answer == "other":
        other = await start("other", model=dense)
        for worker in (source, other):
            worker.storage.standby_copies.begin_drain()  # The two must not become each other's standbys.
        source = other

    # An agent's copy stays while it runs its tools.
    assignment = admit(source)
    answer = source.storage.standby._conversations._running[assignment]
    await until(lambda: "standby" in [peer.worker for peer in answer.left_at])
    assert objects_read(standby) == 2 * CHUNKS

    monkeypatch.setattr(conversations, "FINISHED_AFTER_S", 0)
    await until_copied(source)
    await until_asked(standby, times=50)
    await until_finished(standby, 1)
    assert (objects_read(standby), pinned(standby)) == (3 * CHUNKS, 2 * CHUNKS)


@pytest.mark.parametrize(
    ("chunks", "finished", "kept"),
    [
        pytest.param(1, False, ["running", "finished 1", "finished 2", "new"], id="fits beside them"),
        pytest.param(4, False, ["running", "finished 2", "new"], id="needs one"),
        pytest.param(9, False, ["running", "new"], id="needs both"),
        pytest.param(10, False, ["running", "finished 1", "finished 2"], id="both are too few"),
        pytest.param(4, True, ["running", "finished 1", "finished 2"], id="is finished too"),
    ],
)
async def test_copies_are_displaced_only_as_far_as_that_helps(start, chunks, finished, kept):
    dense = Model(DENSE)
    standby = await start("standby", model=dense, ram_bytes=30 * CHUNK_BYTES)  # New copies may fill 13 chunks.
    seeds = count()

    async def ask(conversation: str, chunks: int, finished: bool) -> None:
        tokens = TokenIds(random_tokens(chunks * 256, next(seeds))).data
        request = request_of(dense, conversation=conversation, tokens=tokens, finished=finished)
        await asyncio.to_thread(standby.storage.standby_copies.handle, request)

    await ask("running", 4, finished=False)
    await ask("finished 1", 4, finished=True)
    await ask("finished 2", 4, finished=True)
    with nullcontext() if "new" in kept else pytest.raises(TierFullError):
        await ask("new", chunks, finished)
    assert list(standby.storage.standby_copies._copies) == kept


async def test_a_shared_prefix_is_read_and_counted_once(start):
    dense = Model(DENSE)
    source = await start("primary", model=dense)
    standby = await start("standby", model=dense, ram_bytes=24 * CHUNK_BYTES)
    for seed in range(4):
        admit(source, PROMPT + random_tokens(256, seed))
    await until_copied(source, 4 * (CHUNKS + 1))
    assert objects_read(standby) == CHUNKS + 4


async def test_a_copy_is_completed_although_one_call_in_five_fails(start):
    source = await start("primary")
    standby = await start("standby")
    calls = count()

    def unreliable(send):
        def send_or_fail(*args):
            if next(calls) % 5 == 0:
                raise UnreachableError("connection reset")
            return send(*args)

        return send_or_fail

    for worker in (source, standby):
        connections = worker.peers.client._connections
        connections.send = unreliable(connections.send)
    admit(source)
    await until_copied(source)
    assert next(calls) > CHUNKS


async def test_copies_wait_for_the_standbys_restores(start, stored):
    source = await start("primary")
    standby = await start("standby")
    with stalled(standby.store, "read_into") as is_reading:
        restoring = asyncio.create_task(standby.restore(stored))
        await until(is_reading.is_set)
        admit(source)
        await source.wait_idle()
        await until_asked(standby)
        assert objects_read(standby) == 0
    await restoring
    await until_copied(source)


async def test_copies_wait_for_the_primarys_restores_and_do_not_measure_the_peer_tier(start):
    source = await start("primary")
    standby = await start("standby")
    server = source.storage.peer_server
    with server._slot(), sampled(server, "_background_slot", lambda: None) as reads:
        admit(source)
        await until(lambda: reads)
        assert objects_read(standby) == 0
    with patch.object(standby.peers.client.meter, "reading") as timed_read:
        await until_copied(source)
    timed_read.assert_not_called()


async def test_malformed_requests_are_refused(start):
    source = await start("primary")
    standby = await start("standby")
    await until(lambda: source.peers.find("standby"))
    peer = source.peers.find("standby")
    model = source.model

    async def send(body: bytes) -> int:
        return await asyncio.to_thread(source.peers.client.request_copy, peer, body, TIMEOUT_S)

    faults = [
        {"fingerprint": "cd" * 32},
        {"owner": "../x"},
        {"root": ""},
        {"tokens": bytes(3)},
        {"stored_chunks": 2},
        {"window_boundaries": [2]},
        {"window_boundaries": [1, 1, 1]},
    ]
    for body in [b"\xff", *(request_of(model, **fault) for fault in faults)]:
        with pytest.raises(ServerFailedError):
            await send(body)
    assert await send(request_of(model)) == 0
    with pytest.raises(TierFullError):
        await send(request_of(model, tokens=bytes(4 << 20)))
    standby.storage.peer_server.epoch += 1
    with pytest.raises(StaleEpochError):
        await send(request_of(model))


# --- Purges ---


async def test_a_worker_that_does_not_know_the_purges_accepts_no_copy(start):
    standby = await start("standby", knows_purges=False)
    with pytest.raises(BusyPeerError, match="same purges"):
        await asyncio.to_thread(standby.storage.standby_copies.handle, request_of(standby.model))


@pytest.fixture
async def follow_purges(start, monkeypatch):
    """Give a worker a cleaner. The function that this returns lets it hear of the latest purge."""
    monkeypatch.setattr(cleaner_module, "_RELEASE_POLL_S", 0.01)
    monkeypatch.setattr(cleaner_module, "_NEXT_ATTEMPT_S", 0.0)
    tasks = []

    async def follow(worker: StorageWorker, salts: dict[AssignmentId, str]):
        client = CatalogClient(worker._channel, TIMEOUT_S)
        cleaner = CacheCleaner(worker.folder.name, client, worker.storage.eraser, lambda owner: (), salts.copy)
        worker.storage.cleanup_version = cleaner.applied_version
        tasks.append(asyncio.create_task(cleaner.run()))
        await until(lambda: cleaner.applied_version(worker.model.owner) is not None)
        return lambda: cleaner.note_version("newer")

    yield follow
    for task in tasks:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def until_purged(catalog, worker: StorageWorker) -> None:
    async def is_pending() -> bool:
        pending = await catalog.servicer.cleanup.pending(worker.model.owner)
        return any(item.worker == worker.folder.name for item in pending)

    await until_equal(is_pending, False)


async def test_no_copy_follows_a_purge_that_the_standby_finishes_first(start, follow_purges, catalog):
    source = await start("primary")
    standby = await start("standby")
    running: dict[AssignmentId, str] = {}
    tell_primary = await follow_purges(source, running)
    tell_standby = await follow_purges(standby, {})
    assignment = admit(source)
    running[assignment] = source.model.salt
    await until_copied(source)

    await catalog.servicer.cleanup.order_purge(source.model.owner)
    tell_standby()
    await until_purged(catalog, standby)
    await until_asked(standby)
    assert held(source) and not standby.ram.objects()

    # The request from before the purge goes on and brings its chunks back, while another tenant's copy is made.
    tell_primary()
    await until(lambda: not held(source))
    source.prefill(PROMPT)
    admit(source, model=replace(source.model, salt="ab" * 32))
    await until(standby.ram.objects)
    await until_asked(standby)
    assert held(source) and not held(standby)

    source.storage.standby.note_released(assignment)
    running.clear()
    await until_purged(catalog, source)
    source.prefill(PROMPT)
    await until_asked(standby)
    assert not held(standby)

    admit(source)  # A request from after the purge gets a copy again.
    await until(lambda: len(held(standby)) == CHUNKS)


async def test_a_purge_waits_for_a_copys_running_reads(start, follow_purges, catalog):
    source = await start("primary")
    standby = await start("standby")
    await follow_purges(source, {})
    tell_standby = await follow_purges(standby, {})
    standby_copies = standby.storage.standby_copies

    # These reads have all their bytes, so that a cancellation no longer stops them.
    with stalled(standby.ram, "_commit") as has_arrived:
        admit(source)
        await until(has_arrived.is_set)
        await catalog.servicer.cleanup.order_purge(source.model.owner)
        with patch.object(standby_copies, "drop_owner", wraps=standby_copies.drop_owner) as drop_owner:
            tell_standby()
            await until(lambda: drop_owner.await_count)
            await until_asked(standby)
        assert standby.storage.cleanup_version(source.model.owner) is None  # The purge is still running.
    await until_purged(catalog, standby)
    assert standby.ram.counts.transfers["write"] and not standby.ram.objects()
