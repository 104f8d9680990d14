"""The page pool's records: cached sequences, and the reservations and captures that use them.

`pool` draws how they fit together. A sequence outlives the requests that extend it, and a capture can even outlast
the sequence:

    CachedSequence   |-- first turn --|--- idle ---|-- next turn --|--- idle ---| evicted
    Reservation      |----------------|            |---------------|
    Capture                    |---|  |---|                             |-----------|

Lists with one entry per layer group are indexed by `group_id`, the group's position in the model's layout.
"""

from __future__ import annotations

from array import array
from dataclasses import dataclass, field

from segue.protocol.common import AssignmentId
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
        memory_only: Whether its chunks may be stored only in RAM.
    """

    fingerprint: str
    root: str
    owner: str
    memory_only: bool = False


@dataclass(slots=True)
class CheckpointProgress:
    """How much of a sequence is stored, or on its way to storage.

    The pool announces a computed range by handing it to the checkpointer. The range is then pending until it is stored
    or dropped. A restored range counts as announced and durable, so that it is not checkpointed again.
    """

    announced_end: int = 0
    """The end of the last full chunk that was announced."""
    announced_tail_end: int = 0
    """The end of the last tail that was announced."""
    durable_end: int = 0
    """The end of the last range that is known to be stored. A stored prefix is cheaper to evict."""
    pending: dict[int, CheckpointRange] = field(default_factory=dict)
    """The pending ranges, by start position. An eviction loses them."""


@dataclass(slots=True)
class IndexedPositions:
    """The positions at which the prefix cache can find a sequence. `PrefixCache` keeps them up to date."""

    page_hashes: list[str] = field(default_factory=list)
    """At index i, the hash of the prefix that ends with page i. Only full, computed pages have one."""
    pages: range = range(0)
    """The table indices whose `page_hashes` are in the prefix cache. A sliding window moves the start up."""
    turn_ends: set[int] = field(default_factory=set)
    """The positions in the prefix cache at which earlier requests ended."""


@dataclass(slots=True, eq=False)
class CachedSequence:
    """A cached token sequence and its page tables.

    Computed positions never change, so sequences with a common prefix share its full pages. At most one request extends
    a sequence at a time.
    """

    id: int
    namespace: Namespace

    # The tokens and their KV cache.
    tokens: array[int]
    """The prompt and the output so far."""
    chunk_hashes: list[str]
    """The chained hash of each full chunk of `tokens`."""
    tables: list[list[int]]
    """For each layer group, page ids in token order."""
    first_mapped: list[int]
    """For each layer group, the table index below which pages have left the sliding window and are `UNMAPPED`."""
    end: int = 0
    """The number of computed tokens."""
    prompt_end: int = 0
    """The length of the last request's prompt."""

    # The requests that need it, and whether it may be evicted.
    reservation: Reservation | None = None
    """Set while a request extends the sequence."""
    pending_copies: int = 0
    """The number of branches that have yet to copy a partial page from it."""
    protected: bool = True
    """The value of `in_use` that the allocators' counts reflect. It lags until `PageAccounting.update_protection`."""
    last_used_s: float = field(kw_only=True)
    """When a request last started or ended on it."""
    purged: bool = False
    """Whether its tenant was purged. It is then neither indexed nor checkpointed, and ends with its request."""

    indexed: IndexedPositions = field(default_factory=IndexedPositions)
    checkpoints: CheckpointProgress = field(default_factory=CheckpointProgress)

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
    """The pages set aside for one request to extend a sequence, from its admission until its release."""

    assignment: AssignmentId
    sequence: CachedSequence
    max_end: int
    """The most tokens that the request can compute. Its last sampled token needs no KV cache."""

    # The prefix from which the request starts.
    cached_tokens: int
    """The length of the prefix that it found on the device."""
    in_place: bool
    """Whether it extends an idle sequence. Otherwise it has a new one, a branch that shares the prefix's pages."""
    first_own_page: int
    """The first page table index that it fills from its own pages."""
    recompute: bool = False
    """Whether it must not start from a cached prefix."""

    # A branch's copy-on-write, until its first step is computed.
    copies: list[PageCopy] = field(default_factory=list)
    """The copies still to be made. Their source pages are pinned."""
    copy_source: CachedSequence | None = None
    """The sequence that they copy from. Its `pending_copies` counts this reservation."""

    # A restore, which comes before the first step.
    restoring: bool = False
    loading: dict[tuple[int, int], int] = field(default_factory=dict)
    """For each (group id, page) being restored, its `PageAllocator.invalidations` when the load was planned."""
    restored_end: int = 0
    """The prefix length after a restore, or 0 if there was none."""

    # Prefill and decode.
    spare: list[list[int]] = field(default_factory=list)
    """For each layer group, the reserved pages that are in no page table yet."""
    followers: set[AssignmentId] = field(default_factory=set)
    """The requests that wait for this request to compute a prefix that they share."""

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
