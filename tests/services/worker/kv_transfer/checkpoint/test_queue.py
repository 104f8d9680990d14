"""The checkpoint queue settles every range exactly once and publishes parents before their children."""

from itertools import pairwise

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from segue.controller.protocol import AssignmentId
from segue_worker.engines.base import CheckpointRange
from segue_worker.kv_transfer.base import Outcome
from segue_worker.kv_transfer.checkpoint.queue import Checkpoint, CheckpointQueue, Settlement, Stage

GROUPS = frozenset({"full", "windowed"})


def chunk(path: str, sequence: int = 1, owner: str = "owner") -> CheckpointRange:
    """Make a range whose hash is its path in the prefix tree, so that "ab" is the parent of "abb"."""
    end = 256 * len(path)
    return CheckpointRange(sequence, AssignmentId("r", 1), "model", owner, path[:-1], path, end - 256, end, False, ())


def enqueue(queue: CheckpointQueue, path: str) -> list[Outcome]:
    return [settlement.outcome for settlement in queue.enqueue(chunk(path), 0.0)]


class QueueMachine(RuleBasedStateMachine):
    """Performs the checkpointer's steps in any order and with any result."""

    def __init__(self) -> None:
        super().__init__()
        self.queue = CheckpointQueue(12, GROUPS)
        self.now = 0.0
        self.enqueued: list[CheckpointRange] = []
        self.settled: list[Settlement] = []
        self.uploading: list[Checkpoint] = []

    def pending_hashes(self) -> set[str]:
        return {checkpoint.range.hash for checkpoint in self.queue.pending()}

    @rule(path=st.text("ab", min_size=1, max_size=5), sequence=st.integers(1, 3))
    def enqueue_sequence(self, path, sequence):
        for length in range(1, len(path) + 1):
            self.enqueued.append(chunk(path[:length], sequence, owner=path[0]))
            self.settled += self.queue.enqueue(self.enqueued[-1], self.now)

    @rule(seconds=st.floats(0, 5))
    def expire(self, seconds):
        self.now += seconds
        for checkpoint in self.queue.overdue(self.now, 10):
            self.settled += self.queue.settle(checkpoint, Outcome.TIMED_OUT)

    @rule(path=st.text("ab", min_size=1, max_size=3))
    def evict(self, path):
        self.settled += self.queue.drop_evicted(chunk(path, owner=path[0]))

    @rule(limit=st.integers(1, 5), stored_chunks=st.integers(0, 5), unavailable=st.booleans())
    def look_up(self, limit, stored_chunks, unavailable):
        chain = self.queue.start_lookup(limit)
        assert len(chain) <= limit
        assert all(child.range.parent == parent.range.hash for parent, child in pairwise(chain))
        if unavailable:
            self.queue.retry(chain)
            return
        for index, checkpoint in enumerate(chain):
            # The catalog never has a chunk without its parent.
            durable = {""} | {settlement.range.hash for settlement in self.settled if settlement.outcome.durable}
            is_stored = index < stored_chunks and checkpoint.range.parent in durable
            self.settled += self.queue.finish_lookup(checkpoint, GROUPS if is_stored else ())

    @rule(resident=st.booleans())
    def capture(self, resident):
        checkpoint = self.queue.next_to_capture()
        if checkpoint is None:
            return
        checkpoint.stage = Stage.CAPTURING
        assert checkpoint not in self.queue.overdue(float("inf"), 10)
        if resident:
            checkpoint.stage = Stage.AWAITING_UPLOAD
        else:
            self.settled += self.queue.settle(checkpoint, Outcome.NOT_RESIDENT)

    @rule(path=st.text("ab", min_size=1, max_size=5))
    def reuse(self, path):
        self.queue.mark_reused([path[:length] for length in range(1, len(path) + 1)])

    @rule()
    def start_upload(self):
        if (checkpoint := self.queue.next_to_upload()) is not None:
            checkpoint.stage = Stage.UPLOADING
            self.uploading.append(checkpoint)

    @rule(index=st.integers(-2, 1))
    def finish_upload(self, index):
        if self.uploading:
            checkpoint = self.uploading.pop(index % len(self.uploading))
            if not checkpoint.settled:
                checkpoint.stage = Stage.UPLOADED

    @rule(limit=st.integers(1, 4), outcome=st.sampled_from([Outcome.PUBLISHED, Outcome.REFUSED, None]))
    def publish(self, limit, outcome):
        batch, unpublished = self.queue.start_publish(limit), self.pending_hashes()
        for checkpoint in batch:
            assert checkpoint.range.parent not in unpublished
            unpublished.remove(checkpoint.range.hash)
        if outcome is None:
            self.queue.retry(batch)
            return
        for checkpoint in batch:
            self.settled += self.queue.settle(checkpoint, outcome)

    @invariant()
    def every_range_is_pending_or_settled_once(self):
        pending = [token_range for checkpoint in self.queue.pending() for token_range in checkpoint.ranges]
        settled = [settlement.range for settlement in self.settled]
        assert sorted(map(id, pending + settled)) == sorted(map(id, self.enqueued))

    @invariant()
    def no_chunk_waits_for_a_dropped_parent(self):
        dropped = set(self.queue._dropped_hashes) - self.pending_hashes()
        assert all(checkpoint.range.parent not in dropped for checkpoint in self.queue.pending())

    def teardown(self):
        for checkpoint in self.queue.pending():
            self.settled += self.queue.settle(checkpoint, Outcome.CLOSED)
        assert len(self.settled) == len(self.enqueued) and not self.queue


TestQueue = QueueMachine.TestCase


def test_descendants_of_a_dropped_chunk_are_orphans_until_it_is_enqueued_again():
    queue = CheckpointQueue(10, GROUPS)
    assert enqueue(queue, "a") == enqueue(queue, "aa") == []
    settlements = queue.settle(queue.pending()[0], Outcome.REFUSED)
    assert [settlement.outcome for settlement in settlements] == [Outcome.REFUSED, Outcome.ORPHAN]
    assert enqueue(queue, "ab") == enqueue(queue, "abb") == [Outcome.ORPHAN]
    assert enqueue(queue, "a") == enqueue(queue, "ab") == []


def test_a_child_that_is_uploaded_first_waits_for_its_parent():
    queue = CheckpointQueue(10, GROUPS)
    for path in ("a", "ab", "abb"):
        enqueue(queue, path)
    parent, child, grandchild = queue.pending()
    child.stage = grandchild.stage = Stage.UPLOADED
    assert queue.start_publish(10) == []
    parent.stage = Stage.UPLOADED
    assert queue.start_publish(2) == [parent, child]
    assert queue.start_publish(2) == []
    queue.retry([parent, child])
    assert queue.start_publish(10) == [parent, child, grandchild]


def test_dropping_a_repeated_range_of_a_durable_chunk_orphans_nothing():
    queue = CheckpointQueue(1, GROUPS)
    enqueue(queue, "a")
    queue.settle(queue.pending()[0], Outcome.PUBLISHED)
    enqueue(queue, "b")
    assert enqueue(queue, "a") == [Outcome.QUEUE_FULL]
    queue.settle(queue.pending()[0], Outcome.PUBLISHED)
    assert enqueue(queue, "ab") == []


def test_a_full_queue_drops_the_ends_of_prefixes_that_were_not_reused():
    queue = CheckpointQueue(4, GROUPS)
    for path in ("a", "aa", "b", "bb"):
        enqueue(queue, path)
    for checkpoint in queue.pending():
        checkpoint.stage = Stage.AWAITING_UPLOAD
    queue.mark_reused(["a", "aa"])
    assert [queue.enqueue(chunk(path), 0.0)[0].range.hash for path in "cde"] == ["bb", "b", "e"]
    assert queue.mark_reused(["e", "ee"]) == ["e"]
    assert queue.enqueue(chunk("e"), 0.0) == [Settlement(chunk("c"), Outcome.QUEUE_FULL)]


def test_only_the_shared_part_of_a_prompt_is_reused_and_times_out_last():
    queue = CheckpointQueue(10, GROUPS)
    enqueue(queue, "a")
    enqueue(queue, "aa")
    queue.mark_reused(["a", "ab"])
    enqueue(queue, "ab")
    assert [checkpoint.range.hash for checkpoint in queue.overdue(61, 60)] == ["aa", "ab"]
    assert len(queue.overdue(301, 60)) == 3


def flooded_queue(max_pending: int, stage: Stage, *, reused: bool) -> CheckpointQueue:
    """Return a queue in which one tenant has a prefix of six chunks."""
    queue = CheckpointQueue(max_pending, GROUPS)
    for length in range(1, 7):
        queue.enqueue(chunk("f" * length, owner="flood"), 0.0)
    for checkpoint in queue.pending():
        checkpoint.stage, checkpoint.reused = stage, reused
    return queue


@pytest.mark.parametrize("reused", [False, True])
@pytest.mark.parametrize("stage", [Stage.AWAITING_CAPTURE, Stage.AWAITING_UPLOAD])
def test_a_full_queue_makes_room_at_the_expense_of_the_longest_backlog(stage: Stage, reused: bool):
    queue = flooded_queue(6, stage, reused=reused)
    assert [queue.enqueue(chunk(path), 0.0)[0].range.hash for path in ("a", "aa")] == ["ffffff", "fffff"]
    for checkpoint in queue.pending()[-2:]:
        checkpoint.stage = Stage.AWAITING_UPLOAD
    for path in "ghijklmn":
        assert {dropped.range.owner for dropped in queue.enqueue(chunk(path, owner="flood"), 0.0)} == {"flood"}


@pytest.mark.parametrize("stage", [Stage.AWAITING_CAPTURE, Stage.AWAITING_UPLOAD])
def test_tenants_take_turns(stage: Stage):
    queue = flooded_queue(10, stage, reused=True)
    for path in ("a", "aa"):
        enqueue(queue, path)
        queue.pending()[-1].stage = stage
    take = queue.next_to_capture if stage is Stage.AWAITING_CAPTURE else queue.next_to_upload
    order = []
    while (checkpoint := take()) is not None:
        assert take() is checkpoint, "a chunk that could not start must keep its turn"
        checkpoint.stage = Stage.UPLOADED
        order.append(checkpoint.range.hash)
    assert order == ["f", "a", "ff", "aa", "fff", "ffff", "fffff", "ffffff"]
