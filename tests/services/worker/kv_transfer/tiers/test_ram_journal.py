"""A reader that follows the RAM journal knows exactly which objects the RAM tier holds."""

from hypothesis import given, settings
from hypothesis import strategies as st

from segue.chunks.tiers.ram import RamTier
from segue.continuation.errors import ContentMismatchError
from segue.continuation.layout import LayerGroup, Layout
from segue.controller.protocol import Gone, Heartbeat, Resident, Tier
from segue.controller.routing.prefix_index import PrefixIndex
from segue_worker.kv_transfer.base import RamChanges, RamChunk
from segue_worker.kv_transfer.tiers.ram_journal import RamJournal
from tests.libs.chunks.samples import sample

GROUPS = (LayerGroup(None, 1, 16, "float32", (0,)), LayerGroup(512, 1, 16, "float32", (1,)))
# Four chunks of 16 to 64 tokens, with one object per layer group.
OBJECTS = [sample(0, group=group, tokens=range(length))[0] for length in (16, 32, 48, 64) for group in GROUPS]


def journaled_ram(cap: int = 1 << 20, max_changes: int = 3) -> tuple[RamTier, RamJournal]:
    journal = RamJournal(Layout(GROUPS), max_changes)
    ram = RamTier(cap, on_added=lambda key: journal.record_added(ram, key), on_removed=journal.record_removed)
    return ram, journal


def to_heartbeat(changes: RamChanges) -> Heartbeat:
    resident = tuple(
        Resident(chunk_hash, chunk.end, Tier.RAM, chunk.fingerprint, groups=chunk.groups)
        for chunk_hash, chunk in changes.added.items()
    )
    gone = tuple(Gone(chunk_hash, Tier.RAM) for chunk_hash in changes.removed)
    return Heartbeat(worker="worker", epoch=1, sequence=1, snapshot=changes.snapshot, resident=resident, gone=gone)


@settings(deadline=None)
@given(
    steps=st.lists(
        st.tuples(st.sampled_from(["put", "remove", "reject", "heartbeat"]), st.integers(0, 7)), max_size=40
    ),
    cap=st.sampled_from([8_000, 20_000, 1 << 20]),
    max_changes=st.sampled_from([3, 1_000]),
)
def test_the_router_index_matches_the_ram_tier_after_each_heartbeat(steps, cap, max_changes):
    ram, journal = journaled_ram(cap, max_changes)
    index, version = PrefixIndex(), None
    for action, number in [*steps, ("heartbeat", 0)]:
        encoded = OBJECTS[number]
        if action == "put" and encoded.size <= cap:
            ram.put(encoded.key, encoded.parts, timeout_s=1)
        elif action == "remove":
            ram.remove(encoded.key, timeout_s=1)
        elif action == "reject":
            ram.reject(encoded.key, ContentMismatchError("corrupt"))
        elif action == "heartbeat":
            changes = journal.since(version)
            version = changes.version
            index.apply(to_heartbeat(changes), 0.0, changes.snapshot)
            for key in (candidate.key for candidate in OBJECTS):
                assert ("worker" in index.in_ram(key.hash, key.group)) is ram.holds(key)


def test_layer_groups_are_listed_only_for_incomplete_chunks():
    ram, journal = journaled_ram()
    notified = []
    journal.listen(lambda: notified.extend(journal.since(None).added.values()))
    for encoded in OBJECTS[4:6]:
        ram.put(encoded.key, encoded.parts, timeout_s=1)
    fingerprint = OBJECTS[4].key.fingerprint
    assert notified == [RamChunk(48, fingerprint, (GROUPS[0].name,)), RamChunk(48, fingerprint, ())]


def test_unreadable_and_evicted_objects_are_not_advertised():
    ram, journal = journaled_ram()
    key = OBJECTS[0].key
    ram.put(key, [memoryview(b"not an object")], timeout_s=1)
    ram.remove(key, timeout_s=1)
    journal.record_added(ram, key)
    assert journal.since(None) == RamChanges(0, {}, (), snapshot=True)


def test_a_version_outside_the_log_gets_a_snapshot():
    ram, journal = journaled_ram(max_changes=3)
    for encoded in OBJECTS[::2]:
        ram.put(encoded.key, encoded.parts, timeout_s=1)
    results = [journal.since(version) for version in (0, 1, 4, 5)]
    assert [(changes.snapshot, len(changes.added)) for changes in results] == [
        (True, 4),
        (False, 3),
        (False, 0),
        (True, 4),
    ]
