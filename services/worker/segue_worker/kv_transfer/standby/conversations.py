"""The primary's conversations, their standbys, and when to ask those. This module does no I/O and reads no clock.

Requests carry no id of their conversation. A request continues one if its input begins with that one's last prompt,
and then inherits its standby. Conversations that only share a system prompt or a document thus stay apart.

All times are in seconds on the caller's clock.
"""

from __future__ import annotations

import random
import secrets
from array import array
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from segue.continuation import tenancy
from segue.continuation.chain import chunk_hashes, root
from segue.continuation.layout import Layout
from segue.protocol.messages import AssignmentId, GenerationRequest
from segue.token_ids import TOKEN_BYTES, TokenIds
from segue_worker.kv_transfer.base import StandbyTokens
from segue_worker.kv_transfer.standby.chunks import Chunks, Has
from segue_worker.kv_transfer.tiers.peer.directory import ListedPeer

BETWEEN_TURNS_S = 60.0
"""A conversation stays active for this long after a turn. An agent typically runs its tools for about 10 s."""
RENEW_S = 5.0
"""The longest time between two requests for a conversation's copy."""
UNANSWERED_S = 5.0
"""A standby is given up if a request has been failing for this long. A single failure must not move a copy."""
AVOID_S = 15.0
"""A conversation does not ask a worker again for this long after it has refused, or was given up."""

_MAX_IDLE = 256
_REWRITTEN_TOKENS = 32  # A chat template may change a prompt's last tokens in the next turn.


@dataclass(frozen=True, slots=True)
class Extent:
    """The part of a conversation that a standby is asked for, as in a `StandbyRequest`. All numbers count chunks."""

    chunks: int = 0
    stored_chunks: int = 0
    window_boundaries: tuple[int, ...] = ()


@dataclass(eq=False, slots=True)
class Conversation:
    """A conversation with its latest turn.

    Attributes:
        request: The latest turn's request.
        hashes: The hashes of the full chunks of its input and output, as of the last `Conversations.due`.
        output: The tokens that this attempt has generated.
        ended_at: When the turn ended, or None while it runs.
        extent: What the standby is being asked for.
        accepted_extent: What the standby has last accepted. It is asked at once if `extent` differs.
        copied_chunks: The prefix that the standby could restore when it last answered.
        ask_at: When to ask again otherwise.
        unanswered_since: Since when a request has been due without being accepted, or None.
        avoid_until: For each worker that has refused or was given up, when it may be asked again.
    """

    request: GenerationRequest
    owner: str
    root: str
    hashes: list[str]
    output: array[int] = field(default_factory=lambda: array("I"))
    ended_at: float | None = None

    id: str = field(default_factory=lambda: secrets.token_hex(16))
    standby: ListedPeer | None = None
    extent: Extent = Extent()
    accepted_extent: Extent | None = None
    copied_chunks: int = 0
    ask_at: float = 0.0
    unanswered_since: float | None = None
    avoid_until: dict[ListedPeer, float] = field(default_factory=dict)

    @property
    def length(self) -> int:
        return len(self.request.tokens) + len(self.output)

    def tokens(self) -> TokenIds:
        return self.request.tokens + self.output

    def is_continued_by(self, request: GenerationRequest) -> bool:
        """Return whether a request is a later turn, a resumed attempt or another choice of this conversation."""
        prompt_tokens = self.request.output_start
        if self.ended_at is not None:  # While it runs, a similar prompt is more likely another question.
            prompt_tokens = max(0, prompt_tokens - _REWRITTEN_TOKENS)
        prompt = memoryview(self.request.tokens.data)[: prompt_tokens * TOKEN_BYTES]
        return request.tenant_salt == self.request.tenant_salt and request.tokens.data.startswith(prompt)

    def note_accepted(self, extent: Extent, copied_chunks: int, now: float) -> None:
        """Record the standby's answer. A copy that is catching up is asked for again at once, unless it is stuck."""
        is_complete = copied_chunks >= max(extent.window_boundaries)
        is_stuck = extent == self.accepted_extent and copied_chunks == self.copied_chunks
        self.ask_at = now + RENEW_S if is_complete or is_stuck else now
        self.accepted_extent = extent
        self.copied_chunks = min(copied_chunks, extent.chunks)
        self.unanswered_since = None

    def leave_standby(self, now: float) -> None:
        """Give the standby up. Each further one delays the next, because the whole fleet may be full."""
        assert self.standby is not None
        self.avoid_until = {peer: until for peer, until in self.avoid_until.items() if now < until}
        self.ask_at = now + min(len(self.avoid_until), RENEW_S)
        self.avoid_until[self.standby] = now + AVOID_S
        self.standby = None
        self.accepted_extent = None
        self.copied_chunks = 0
        self.unanswered_since = None


class Conversations:
    """The requests that run on a worker, and the long conversations that are between two turns.

    Args:
        layout: The model's layer groups.
        fingerprint: The model variant.
        node: The machine of this worker.
        zone: Its zone.

    Attributes:
        min_tokens: The length from which a conversation is eligible for a copy.
    """

    def __init__(self, layout: Layout, fingerprint: str, min_tokens: int, *, node: str, zone: str) -> None:
        self.min_tokens = min_tokens
        self._layout = layout
        self._chunk_tokens = layout.chunking.chunk_tokens
        self._fingerprint = fingerprint
        self._node = node
        self._zone = zone
        self._running: dict[AssignmentId, Conversation] = {}
        self._idle: list[Conversation] = []  # Longest idle first.

    # --- Requests ---

    def start_turn(self, assignment: AssignmentId, request: GenerationRequest, hashes: Sequence[str]) -> None:
        """Follow an admitted request. `hashes` are those of its input's full chunks."""
        salt = request.tenant_salt
        root_hash = root(self._fingerprint, salt, self._layout.chunking)
        conversation = Conversation(request, tenancy.owner(salt), root_hash, list(hashes))

        continued = (each for each in self._eligible() if each.is_continued_by(request))
        earlier = max(continued, key=lambda each: each.request.output_start, default=None)
        if earlier is not None:
            pairs = enumerate(zip(earlier.hashes, hashes, strict=False))
            shared_chunks = next((index for index, (old, new) in pairs if old != new), len(hashes))
            conversation.standby = earlier.standby
            conversation.avoid_until = dict(earlier.avoid_until)
            conversation.extent = Extent(stored_chunks=min(earlier.extent.stored_chunks, shared_chunks))
            conversation.copied_chunks = min(earlier.copied_chunks, shared_chunks)
            if earlier.ended_at is not None:  # The new copy replaces the old one.
                self._idle.remove(earlier)
                conversation.id = earlier.id
                conversation.unanswered_since = earlier.unanswered_since
        self._running[assignment] = conversation

    def add_output(self, assignment: AssignmentId, tokens: Sequence[int]) -> None:
        conversation = self._running.get(assignment)
        if conversation is not None:
            conversation.output.extend(tokens)

    def end_turn(self, assignment: AssignmentId, now: float) -> None:
        conversation = self._running.pop(assignment, None)
        if conversation is not None and conversation.length >= self.min_tokens:
            conversation.ended_at = now
            self._idle.append(conversation)
            del self._idle[:-_MAX_IDLE]

    def forget_idle(self, owner: str) -> None:
        """Forget a tenant's conversations that are between two turns."""
        self._idle = [conversation for conversation in self._idle if conversation.owner != owner]

    def running_tokens(self) -> StandbyTokens:
        """Count the tokens in the full chunks of the eligible running requests."""
        eligible = [each for each in self._running.values() if each.length >= self.min_tokens]
        return StandbyTokens(
            eligible=sum(len(conversation.hashes) for conversation in eligible) * self._chunk_tokens,
            copied=sum(conversation.copied_chunks for conversation in eligible) * self._chunk_tokens,
        )

    def _eligible(self) -> Iterator[Conversation]:
        yield from (each for each in self._running.values() if each.length >= self.min_tokens)
        yield from self._idle

    # --- Standbys ---

    def due(self, now: float, peers: Sequence[ListedPeer], is_stored: Has) -> list[Conversation]:
        """Bring the conversations up to date, and return those whose standbys must be asked now.

        Args:
            now: The current time.
            peers: The workers that may become standbys.
            is_stored: Tells whether this worker's RAM or SSD has an object.
        """
        self._idle = [each for each in self._idle if each.ended_at is None or now < each.ended_at + BETWEEN_TURNS_S]
        on_other_nodes = [peer for peer in peers if peer.node != self._node]
        loads = Counter[ListedPeer | None]()
        for conversation in self._eligible():
            loads[conversation.standby] += conversation.length

        due = []
        for conversation in self._eligible():
            self._hash_output(conversation)
            conversation.extent = self._extent(conversation, is_stored)

            standby = conversation.standby
            since = conversation.unanswered_since
            if standby is not None:
                is_silent = since is not None and now >= since + UNANSWERED_S
                shares_node_needlessly = standby.node == self._node and bool(on_other_nodes)
                if is_silent or shares_node_needlessly:
                    conversation.leave_standby(now)
                elif conversation.extent != conversation.accepted_extent:
                    conversation.ask_at = now
            if now < conversation.ask_at or not conversation.extent.stored_chunks:
                continue

            if conversation.standby is None:
                conversation.standby = self._choose_standby(conversation, on_other_nodes or peers, loads, now)
                loads[conversation.standby] += conversation.length
            if conversation.standby is not None:
                if conversation.unanswered_since is None:
                    conversation.unanswered_since = now
                due.append(conversation)
        return due

    def _choose_standby(
        self, conversation: Conversation, peers: Sequence[ListedPeer], loads: Counter[ListedPeer | None], now: float
    ) -> ListedPeer | None:
        """Prefer this zone, and then the worker that would take the fewest of this worker's tokens after a crash."""
        willing = [peer for peer in peers if now >= conversation.avoid_until.get(peer, now)]
        random.shuffle(willing)  # Otherwise all primaries would choose the same workers.
        return min(willing, key=lambda peer: (peer.zone != self._zone, loads[peer]), default=None)

    def _hash_output(self, conversation: Conversation) -> None:
        hashes = conversation.hashes
        start = len(hashes) * self._chunk_tokens
        end = conversation.length - 1  # The last token has no KV cache yet.
        if end - start >= self._chunk_tokens:
            parent = hashes[-1] if hashes else conversation.root
            hashes += chunk_hashes(parent, conversation.tokens()[start:end], self._layout.chunking)

    def _extent(self, conversation: Conversation, is_stored: Has) -> Extent:
        chunks = Chunks(self._layout, self._fingerprint, conversation.owner, conversation.hashes)
        # Chunks are captured in order, so the last stored one tells how far the engine has come.
        stored_chunks = len(chunks.hashes)
        while stored_chunks > conversation.extent.stored_chunks and not chunks.is_present(stored_chunks - 1, is_stored):
            stored_chunks -= 1

        # A resumed stream continues from the last boundary, and a turn that rewrites the answer from the prompt's.
        prompt_chunks = max(0, conversation.request.output_start - 1) // self._chunk_tokens
        limits = (stored_chunks, min(stored_chunks, prompt_chunks))
        boundaries = tuple(chunks.last_window_boundary(limit, is_stored) for limit in limits)
        return Extent(len(chunks.hashes), stored_chunks, boundaries)
