"""The page pool's records: cached sequences, and the reservations and captures that use them.

`pool` draws how they fit together. A request either extends an idle sequence in place, or branches: it gets a new
sequence that shares the pages of a common prefix. A computed range is announced when the pool hands it to the
checkpointer.

Lists with one entry per layer group are indexed by `group_id`, the group's position in the model's layout.
"""

from __future__ import annotations

from array import array
from dataclasses import dataclass, field

from segue.protocol.messages import AssignmentId
from segue_worker.paging.ranges import CheckpointRange
from segue_worker.paging.tables import GroupPages, PageCopy

UNMAPPED = -1
"""A page table entry that has no page."""


@dataclass(frozen=True, slots=True)
class Namespace:
    """A model, a tenant and a cache salt. Requests share KV cache only within one namespace.

    Attributes:
        root: The hash from which all chunk hashes of the namespace are chained.
        owner: The tenant's component in object keys.
    """

    fingerprint: str
    root: str
    owner: str


@dataclass(slots=True, eq=False)
class CachedSequence:
    """A cached token sequence and its page tables.

    Computed positions never change, so sequences with a common prefix share its full pages. At most one request extends
    a sequence at a time.

    Attributes:
        tokens: The prompt and the output so far.
        chunk_hashes: The chained hash of each full chunk of `tokens`.
        tables: For each layer group, page ids in token order.
        first_mapped: For each layer group, the table index below which pages have left the sliding window.
        last_used_s: When a request last started or ended on this sequence.
        end: Number of computed tokens.
        prompt_end: Length of the last request's prompt.
        reservation: The request that is extending the sequence, if any.
        pending_copies: Number of branches that have yet to copy a partial page from it.
        protected: Whether the allocators count its pages as protected from eviction. It follows `in_use`, with a lag
            until the next `PageAccounting.update_protection`.
        purged: Whether its tenant was purged. It is then neither indexed nor checkpointed, and ends with its request.
        announced_end: End of the last full chunk that was announced for checkpointing, or was restored.
        announced_tail_end: End of the last tail that was announced or restored.
        durable_end: End of the last range that is known to be stored.
        pending_checkpoints: Ranges that were announced but are not yet stored or dropped, by start position.
        page_hashes: The hash of the prefix that ends with each full computed page.
        indexed_pages: The table indices whose `page_hashes` are in the prefix cache.
        turn_ends: Positions at which earlier requests ended. They are in the prefix cache too.
    """

    id: int
    namespace: Namespace
    tokens: array[int]
    chunk_hashes: list[str]
    tables: list[list[int]]
    first_mapped: list[int]
    last_used_s: float
    end: int = 0
    prompt_end: int = 0

    reservation: Reservation | None = None
    pending_copies: int = 0
    protected: bool = True
    purged: bool = False

    announced_end: int = 0
    announced_tail_end: int = 0
    durable_end: int = 0
    pending_checkpoints: dict[int, CheckpointRange] = field(default_factory=dict)

    page_hashes: list[str] = field(default_factory=list)
    indexed_pages: range = range(0)
    turn_ends: set[int] = field(default_factory=set)

    @property
    def in_use(self) -> bool:
        """Whether eviction is forbidden. Checkpoints do not count, or slow storage would block admission."""
        return self.reservation is not None or self.pending_copies > 0

    @property
    def known_end(self) -> int:
        """Number of computed tokens whose ids are known. The device can run ahead of the reports of its tokens."""
        return min(self.end, len(self.tokens))

    def parent_hash(self, chunk_index: int) -> str:
        """Return the hash of the prefix that precedes a chunk."""
        return self.chunk_hashes[chunk_index - 1] if chunk_index else self.namespace.root


@dataclass(slots=True, eq=False)
class Reservation:
    """The pages set aside for one request to extend a sequence.

    Attributes:
        max_end: The most tokens that the request can compute. Its last sampled token needs no KV cache.
        cached_tokens: Length of the prefix that it found on the device.
        in_place: Whether it extends an existing sequence instead of a new one.
        first_own_page: The first page table index that it fills from its own pages.
        recompute: Whether it must not start from a cached prefix.
        spare: For each layer group, the reserved pages that are not mapped yet.
        copies: Copy-on-write operations still to be made. Their source pages are pinned.
        copy_source: The sequence that they copy from.
        restoring: Whether a restore is in progress.
        loading: For each (group id, page) being restored, how often the page had lost its contents when the load
            was planned (`PageAllocator.invalidations`).
        restored_end: The prefix length after a restore, or 0 if there was none.
        followers: The requests that wait for this request to compute a prefix that they share.
    """

    assignment: AssignmentId
    sequence: CachedSequence
    max_end: int
    cached_tokens: int
    in_place: bool
    first_own_page: int
    recompute: bool = False
    spare: list[list[int]] = field(default_factory=list)
    copies: list[PageCopy] = field(default_factory=list)
    copy_source: CachedSequence | None = None
    restoring: bool = False
    loading: dict[tuple[int, int], int] = field(default_factory=dict)
    restored_end: int = 0
    followers: set[AssignmentId] = field(default_factory=set)

    @property
    def can_switch_prefix(self) -> bool:
        """Whether the request could still exchange its cached prefix for a longer one.

        The exchange empties the sequence's page tables, so the sequence must be the request's own new one, and no
        restore or step may be writing to it.
        """
        has_computed = self.sequence.end != max(self.cached_tokens, self.restored_end)
        has_started = self.restoring or has_computed
        return not (self.recompute or self.in_place or has_started)


@dataclass(frozen=True, slots=True, eq=False)
class Capture:
    """Pages pinned while a checkpoint copies them, even if their sequence is evicted meanwhile.

    `groups` omits the layer groups whose window has left the range.
    """

    sequence_id: int
    groups: tuple[GroupPages, ...]
