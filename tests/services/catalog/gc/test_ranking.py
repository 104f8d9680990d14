"""The order of removal, compared with a naive reference, and which recurrent states count as superseded."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto

from hypothesis import given, settings
from hypothesis import strategies as st

from segue.contracts.v1 import chunks_pb2
from segue_catalog.gc.ranking import ChunkForest, ShortHashes

MINUTE_MS = 60_000
KV = chunks_pb2.StoredObject(group="full-raw-p256-b1", size=1)
STATE = chunks_pb2.StoredObject(group="state-raw-p256-b100", size=100)


@dataclass(eq=False)
class Node:
    id: int
    parent: Node | None
    created_ms: int
    used_ms: int
    has_state: bool = False
    ends_prompt: bool = False

    def lineage(self) -> Iterator[Node]:
        """Yield the chunk and its ancestors."""
        yield self
        yield from self.parent.lineage() if self.parent else ()


def forest_of(nodes: Iterable[Node], window: chunks_pb2.StoredObject = STATE) -> ChunkForest:
    forest = ChunkForest()
    for node in sorted(nodes, key=lambda node: node.id):
        chunk = chunks_pb2.StoredChunk(
            parent=node.parent.id.to_bytes(8) + bytes(24) if node.parent else bytes(32),
            start=256 * (len(list(node.lineage())) - 1),
            created_ms=node.created_ms,
            used_ms=node.used_ms,
            objects=[KV, window] if node.has_state else [KV],
            ends_prompt=node.ends_prompt,
        )
        forest.add(node.id.to_bytes(8) + bytes(24), chunk)
    return forest


TIME = st.integers(0, 6)


@st.composite
def forests(draw: st.DrawFn) -> list[Node]:
    """Draw chunks with many equal times and ids of all sizes. Some have lost their parent."""
    nodes: list[Node] = []
    for number in draw(st.lists(st.integers(1, 2**64 - 1), unique=True, max_size=14)):
        parent = draw(st.sampled_from([*reversed(nodes), None]))
        nodes.append(Node(number, parent, draw(TIME), draw(TIME)))
    return [node for node in nodes if draw(st.integers(0, 7)) < 7]


@settings(max_examples=60)
@given(nodes=forests(), time_ms=TIME, count=st.integers(0, 15))
def test_selections_agree_with_a_naive_reference(nodes: list[Node], time_ms: int, count: int) -> None:
    def path(node: Node) -> list[Node]:
        """Return the chunk and its ancestors up to the first gap."""
        return [node, *(path(node.parent) if node.parent in nodes else [])]

    def checked(ids: ShortHashes) -> set[int]:
        order = ids.tolist()
        assert len(set(order)) == len(order)
        for node in nodes:
            if node.parent and node.parent.id in order:
                assert node.id in order[: order.index(node.parent.id)], "a parent precedes its child"
        return set(order)

    forest = forest_of(nodes)
    lost = nodes[count:][:1]
    last_use_ms = {node.id: max(other.used_ms for other in nodes if node in path(other)) for node in nodes}
    ranked = forest.least_recently_used(count)
    assert len(checked(ranked)) == min(count, len(nodes))
    assert [last_use_ms[number] for number in ranked.tolist()] == sorted(last_use_ms.values())[:count]
    assert checked(forest.idle(time_ms)) == {number for number, used_ms in last_use_ms.items() if used_ms <= time_ms}
    assert checked(forest.aged(time_ms)) == {
        node.id for node in nodes if any(other.created_ms <= time_ms for other in path(node))
    }
    detached = [node for node in nodes if node.parent and node.parent not in nodes and node.created_ms <= time_ms]
    assert checked(forest.unreachable([node.id for node in lost], time_ms)) == {
        node.id for node in nodes if set(path(node)) & {*lost, *detached}
    }
    _, superseded_bytes = forest.superseded_windows()
    assert superseded_bytes == 0


class Kind(Enum):
    """What a chunk of a hybrid model has beside its full-attention object."""

    PLAIN = auto()
    WINDOW = auto()  # A recurrent state or sliding window.
    PROMPT_END = auto()  # The same, at the end of a client's prompt.


PLAIN = Kind.PLAIN
WINDOW = Kind.WINDOW
PROMPT_END = Kind.PROMPT_END


class Conversations:
    """Builds the chunks of a hybrid model, five minutes apart."""

    def __init__(self) -> None:
        self.nodes: list[Node] = []
        self.now_ms = 0

    def extend(self, parent: Node | None, kinds: Iterable[Kind]) -> list[Node]:
        """Add a chain of chunks after `parent`, and return them."""
        start = len(self.nodes)
        for kind in kinds:
            self.now_ms += 5 * MINUTE_MS
            parent = Node(
                id=len(self.nodes) + 1,
                parent=parent,
                created_ms=self.now_ms,
                used_ms=self.now_ms,
                has_state=kind is not PLAIN,
                ends_prompt=kind is PROMPT_END,
            )
            self.nodes.append(parent)
        return self.nodes[start:]

    def superseded(self, window: chunks_pb2.StoredObject = STATE) -> list[Node]:
        ids, size = forest_of(self.nodes, window).superseded_windows()
        assert size == STATE.size * len(ids)
        return [self.nodes[number - 1] for number in ids.tolist()]


def test_conversation_keeps_the_states_of_its_last_two_turns() -> None:
    chats = Conversations()
    states = [
        node for node in chats.extend(None, [PLAIN, WINDOW, PLAIN, WINDOW, PLAIN, WINDOW, WINDOW]) if node.has_state
    ]
    assert not chats.superseded()  # Two turns leave four states.
    chats.extend(states[-1], [PLAIN, WINDOW, PLAIN, WINDOW, PLAIN, PLAIN])
    assert chats.superseded() == states[:2]


def test_states_after_the_last_two_prompts_are_kept_however_long_the_answers_were() -> None:
    chats = Conversations()
    first, second, third = (
        chats.extend(chats.nodes[-1] if turn else None, [PROMPT_END] + [WINDOW] * 6) for turn in range(3)
    )
    # The last two turns keep the state after their prompt, and the last four states stay as always.
    assert chats.superseded() == first + second[1:] + third[1:-4]


def test_last_state_of_a_shared_prefix_is_kept() -> None:
    chats = Conversations()
    early, last, fork = chats.extend(None, [WINDOW, WINDOW, PLAIN])
    chats.extend(fork, [WINDOW] * 4)
    assert chats.superseded() == [early, last]
    chats.extend(fork, [PLAIN])  # Another conversation has the same system prompt.
    assert chats.superseded() == [early]


def test_answer_that_the_next_turn_has_rewritten_does_not_make_a_prefix_shared() -> None:
    chats = Conversations()
    prompt, _answer = chats.extend(None, [WINDOW, WINDOW])
    chats.extend(prompt, [WINDOW] * 4)
    assert chats.superseded() == [prompt]


def test_state_is_kept_if_a_prompt_ends_there_after_its_conversation_has_moved_on() -> None:
    chats = Conversations()
    first, second, third, *_ = chats.extend(None, [WINDOW] * 6)
    first.used_ms = second.created_ms + MINUTE_MS  # This can be the late report of the conversation's own turn.
    second.used_ms = third.created_ms + MINUTE_MS + 1
    assert chats.superseded() == [first]


def test_a_window_of_several_chunks_is_kept_or_superseded_whole() -> None:
    chats = Conversations()
    window = chunks_pb2.StoredObject(group="w512-raw-p256-b100", size=100)  # It spans two chunks.
    prompt = [PLAIN, WINDOW, PROMPT_END]
    answer = [PLAIN, WINDOW, WINDOW]
    *shared, fork = chats.extend(None, [PLAIN, WINDOW, WINDOW, PLAIN])
    first_turn = chats.extend(fork, [WINDOW, PROMPT_END, *answer])
    second_prompt = chats.extend(first_turn[-1], prompt)
    long_answer = chats.extend(second_prompt[-1], answer * 4)
    chats.extend(long_answer[-1], prompt + answer)
    chats.extend(fork, [PLAIN])  # Another conversation shares the prefix.

    # The last four windows stay, of which two are in the long answer. So does the window after the second prompt.
    superseded = chats.superseded(window)
    assert superseded == [node for node in first_turn + long_answer[: 2 * len(answer)] if node.has_state]
    assert not set(superseded) & set(shared)


def test_a_short_conversation_keeps_the_part_of_its_window_that_a_longer_one_shares() -> None:
    chats = Conversations()
    window = chunks_pb2.StoredObject(group="w768-raw-p256-b100", size=100)  # It spans three chunks.
    first, *_, fork = chats.extend(None, [WINDOW, WINDOW, WINDOW])
    chats.extend(fork, [WINDOW])
    chats.extend(fork, [WINDOW] * 12)
    assert chats.superseded(window) == [first]


def test_native_sliding_windows_are_never_superseded() -> None:
    chats = Conversations()
    chats.extend(None, [WINDOW] * 20)
    assert not chats.superseded(chunks_pb2.StoredObject(group="w256-kv1-d256-float32", size=100))


def test_states_of_a_model_without_attention_are_never_superseded() -> None:
    forest = ChunkForest()
    for number in range(1, 8):
        chunk = chunks_pb2.StoredChunk(parent=(number - 1).to_bytes(8), start=256 * (number - 1), objects=[STATE])
        forest.add(number.to_bytes(8), chunk)
    superseded, _ = forest.superseded_windows()
    assert not len(superseded)
