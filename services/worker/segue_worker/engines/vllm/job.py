"""The state of one request between its reservation and its release."""

from __future__ import annotations

import asyncio
from array import array
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from segue.continuation.chunking import Chunking
from segue.continuation.tenancy import owner
from segue.protocol.messages import AssignmentId, GenerationRequest
from segue_worker.engines.base import JobEnded
from segue_worker.engines.vllm.host import protocol
from segue_worker.paging.admission import common_chunks


class JobStage(Enum):
    """The stages of a job, in order. It may skip any of them, and is RESERVED again after its restore."""

    RESERVED = auto()
    RESTORING = auto()
    FOLLOWING = auto()  # Submitted, but held back while another job restores its prefix.
    FETCHING = auto()  # Submitted, but held back until the host has its images.
    QUEUED = auto()
    PREFILLING = auto()
    DECODING = auto()
    RELEASING = auto()  # Waiting for the host to confirm that it has freed the job's blocks.
    ENDED = auto()


@dataclass(slots=True, eq=False)
class Job:
    """An admitted request.

    Attributes:
        id: Its name in the host protocol.
        root_hash: The parent of its first chunk hash.
        root_key: The parent of its first page key.
        page_size: Tokens per page.
        chunking: The lengths of the model's chunks and tails.
        shared_tokens: The prefix of the input that earlier requests have computed too, on any worker.
        window_interval: Tokens between the windows that its answer leaves, or 0 without sparse layer groups.
        chunk_hashes: The hash of each full chunk of the input.
        keys: The key of each full page of `tokens`. Only those that are not passed in are computed.
        tokens: The input and the output so far.
        output_tokens: The new tokens that are reserved.
        computed: Tokens whose KV cache is on the device.
        start: Where prefill began, or is expected to begin after a restore or after an earlier job's prefill.
        indexed_pages: Pages that the prefix index has seen.
        saved_chunks: Its full chunks when its window was last announced early, because the cache was crowded.
        loaded: Indices of the restored pages, by layer group name.
        loading: The number of pages whose loads are under way, by layer group name.
        known_to_host: Whether the host was sent anything for which it might hold blocks.
        tokens_ahead: Tokens of earlier prompts in its prefill steps.
        follow_timer: Ends the FOLLOWING stage.
        image_task: Fetches its images, and then holds their room in the budget until its prefill is over.
        purged: Whether its tenant was purged after its admission, so that its pages must not be indexed.
        result: Its last event, while that waits for the end of the RELEASING stage.
    """

    id: int
    assignment: AssignmentId
    request: GenerationRequest = field(repr=False)
    root_hash: str
    root_key: bytes
    page_size: int
    chunking: Chunking
    shared_tokens: int = 0
    window_interval: int = 0
    chunk_hashes: Sequence[str] = field(default=(), repr=False)
    keys: list[bytes] = field(default_factory=list, repr=False)
    tokens: array[int] = field(init=False, repr=False)

    stage: JobStage = JobStage.RESERVED
    output_tokens: int = 0
    computed: int = 0
    start: int = 0
    indexed_pages: int = 0
    saved_chunks: int = 0
    loaded: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    loading: Counter[str] = field(default_factory=Counter)
    known_to_host: bool = False
    tokens_ahead: int = 0
    follow_timer: asyncio.TimerHandle | None = None
    image_task: asyncio.Task[None] | None = None
    purged: bool = False
    result: JobEnded | None = None

    def __post_init__(self) -> None:
        self.tokens = array("I", self.request.tokens.data)
        self.append(())

    @property
    def owner(self) -> str:
        return owner(self.request.tenant_salt)

    @property
    def generated(self) -> int:
        return len(self.tokens) - len(self.request.tokens)

    @property
    def reusable_tokens(self) -> int:
        """The longest prefix that need not be computed. The last input token always is, for its logits."""
        return 0 if self.request.scores_prompt else self.page_start(len(self.request.tokens) - 1)

    @property
    def active(self) -> bool:
        return self.stage not in (JobStage.RELEASING, JobStage.ENDED)

    def advance(self, stage: JobStage) -> None:
        self.stage = stage
        if self.follow_timer:
            self.follow_timer.cancel()
        if self.image_task and stage.value > JobStage.PREFILLING.value:
            self.image_task.cancel()

    def append(self, tokens: tuple[int, ...]) -> None:
        self.tokens.extend(tokens)
        if len(self.tokens) // self.page_size > len(self.keys):
            unkeyed = self.tokens[len(self.keys) * self.page_size :]
            self.keys += protocol.page_keys(self.keys[-1] if self.keys else self.root_key, unkeyed, self.page_size)

    def page_start(self, position: int) -> int:
        """Round a position down to a page boundary."""
        return position // self.page_size * self.page_size

    def window_positions(self) -> tuple[int, int]:
        """Return where a later request is likely to continue this input: at the end of its shared prefix, or its own.

        The second serves a resumed stream, and a next turn whose history differs from the answer that was generated.
        """
        size = self.chunking.chunk_tokens
        last = len(self.request.tokens) - 1
        return min(self.shared_tokens, last) // size * size, last // size * size

    def leaves_window(self, end: int) -> bool:
        """Return whether the windows at this end of a chunk are worth storing, even if the turn goes on."""
        shared, last = self.window_positions()
        return bool(self.window_interval) and (
            end == shared or (end >= last and not (end - last) % self.window_interval)
        )

    def keys_between(self, start: int, end: int) -> list[bytes]:
        """Return the keys of the pages that end after position `start` and no later than `end`."""
        return self.keys[start // self.page_size : end // self.page_size]

    def tokens_shared_with(self, other: Job) -> int:
        """Return the length of the prefix that this job can expect to reuse from the whole chunks of another's input.

        With sparse layer groups, it ends where `other` starts or has yet to leave a window. The prefix index knows
        whether the windows that `other` has passed are still cached.
        """
        if self.root_key != other.root_key:
            return 0
        chunks = common_chunks(self.chunk_hashes, other.chunk_hashes)
        common = min(chunks * self.chunking.chunk_tokens, self.reusable_tokens)
        if not self.window_interval:
            return common
        first = max(other.start, other.computed)
        return max((end for end in (other.start, *other.window_positions()) if first <= end <= common), default=0)

    def submit_command(self) -> protocol.Submit:
        request = self.request
        return protocol.Submit(
            self.id,
            self.root_key,
            request.tokens,
            request.output_start,
            request.max_new_tokens,
            request.sampling,
            request.stop_token_ids,
            request.choice_index,
            self.shared_tokens,
            tuple(self.keys),
            self.output_tokens,
            self.computed,
        )
