"""A range of KV cache described in tokens. It names no pages, so it may cross the engine interface."""

from __future__ import annotations

from dataclasses import dataclass, field

from segue.protocol.common import AssignmentId
from segue.token_ids import TokenIds


@dataclass(frozen=True, slots=True)
class CheckpointRange:
    """One chunk of computed KV cache that is ready to be stored. It does not keep its pages from being evicted.

    Attributes:
        sequence_id: The cached sequence that the range belongs to. Ids are never reused.
        assignment: The request attempt that computed the range.
        owner: The tenant's component in object keys.
        parent: Hash of the preceding chunk, or the root hash of the model and tenant.
        hash: This chunk's hash, which covers `parent` and `tokens`.
        start: Position of the first token.
        end: Position after the last token.
        tail: Whether this is a final, partial chunk.
        tokens: Token ids at positions [start, end).
        with_window: Whether to store the sparse layer groups too: sliding windows or recurrent state.
        sequence_tokens: The length of the sequence that has computed the range, with its whole prompt and its output so
            far. It need not be set for a range that is announced again.
        memory_only: Whether the chunk may be stored only in RAM.
    """

    sequence_id: int
    assignment: AssignmentId
    fingerprint: str
    owner: str
    parent: str
    hash: str
    start: int
    end: int
    tail: bool
    tokens: TokenIds = field(repr=False)
    with_window: bool = False
    sequence_tokens: int = field(default=0, compare=False)
    memory_only: bool = False
