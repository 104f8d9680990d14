"""The worker's state of one request on the vLLM engine, between its reservation and its release."""

from __future__ import annotations

import asyncio
from array import array
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from operator import attrgetter
from typing import NamedTuple

from segue.continuation.chain import common_chunks
from segue.continuation.chunking import Chunking
from segue.continuation.tenancy import owner
from segue.protocol.common import AssignmentId, GenerationRequest
from segue_worker.engines.base import JobEnded
from segue_worker.engines.vllm.host import protocol


class JobStage(Enum):
    """The stages of a job, in order. It may skip any of them, and is RESERVED again after its restore."""

    RESERVED = auto()  # Admitted, but not submitted yet.
    RESTORING = auto()  # Its stored prefix is being loaded.
    AWAITING_RESTORE = auto()  # Submitted, but deferred while another job restores the same prefix.
    FETCHING = auto()  # Submitted, but deferred until the host has its images.
    QUEUED = auto()  # In vLLM's waiting queue.
    PREFILLING = auto()
    DECODING = auto()
    RELEASING = auto()  # Waiting for the host to confirm that it has freed the job's blocks.
    ENDED = auto()


WAITING_STAGES = (
    JobStage.RESERVED,
    JobStage.RESTORING,
    JobStage.AWAITING_RESTORE,
    JobStage.FETCHING,
    JobStage.QUEUED,
)
"""The stages of a job that has no lane yet."""


class WindowPositions(NamedTuple):
    """The two ends of chunks from which a later request is likely to continue a job's input.

    Attributes:
        shared_prefix: The last one in the prefix that earlier requests have too, such as a system prompt.
        last_chunk: The last one in the input. It serves a resumed stream, and a next turn that rewrites the answer.
    """

    shared_prefix: int
    last_chunk: int


@dataclass(slots=True, eq=False)
class Job:
    """An admitted request.

    Attributes:
        id: Its name in the messages to and from the host.
        root_hash: The parent of its first chunk hash.
        root_key: The parent of its first page key. A page key names a page in vLLM's prefix cache.
        owner: Its tenant's owner id.
        page_size: Tokens per page.
        chunking: The lengths of the model's chunks and tails.
        shared_tokens: The prefix of the input that earlier requests have computed too, on any worker.
        window_interval: Tokens between the stored windows of its answer, or 0 without sparse layer groups.
        chunk_hashes: The hash of each full chunk of the input.
        keys: The key of each full page of `tokens`. The caller may pass the first keys, which saves hashing.
        tokens: The input and the output so far.
        stage: Only `JobTable.advance` changes it.
        output_tokens: The new tokens that are reserved.
        computed: Tokens whose KV cache is on the device.
        start: Where prefill began, or is expected to begin after a restore or after an earlier job's prefill.
        indexed_pages: How many of its pages were added to the `PrefixTree`, which writes no other field.
        early_window_chunks: Its number of full chunks when it last stored a window early, to forestall an eviction.
        loaded: Indices of the restored pages, by layer group name.
        loading: The number of pages whose loads are under way, by layer group name.
        known_to_host: Whether the host has been sent a command for this job, and so must release it.
        tokens_ahead: Tokens of other prompts that came before its own in its prefill steps.
        restore_wait_timer: Ends the AWAITING_RESTORE stage.
        image_task: Fetches its images, and then counts them against the memory budget until its prefill is over.
        purged: Whether its tenant was purged after its admission, so that its pages must not be indexed.
        result: Its last event, which the engine emits at the end of the RELEASING stage.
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
    owner: str = field(init=False)

    stage: JobStage = JobStage.RESERVED
    output_tokens: int = 0
    computed: int = 0
    start: int = 0
    indexed_pages: int = 0
    early_window_chunks: int = 0
    loaded: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    loading: Counter[str] = field(default_factory=Counter)
    known_to_host: bool = False
    tokens_ahead: int = 0
    restore_wait_timer: asyncio.TimerHandle | None = None
    image_task: asyncio.Task[None] | None = None
    purged: bool = False
    result: JobEnded | None = None

    def __post_init__(self) -> None:
        self.owner = owner(self.request.tenant_salt)
        self.tokens = array("I", self.request.tokens.data)
        self.append(())  # This computes the input's missing page keys.

    @property
    def generated(self) -> int:
        return len(self.tokens) - len(self.request.tokens)

    @property
    def reusable_tokens(self) -> int:
        """The longest prefix that need not be computed. The last input token always is, for its logits."""
        # A request for prompt logprobs needs the logits of every position.
        return 0 if self.request.scores_prompt else self.page_start(len(self.request.tokens) - 1)

    @property
    def active(self) -> bool:
        return self.stage not in (JobStage.RELEASING, JobStage.ENDED)

    def append(self, tokens: Sequence[int]) -> None:
        """Add output tokens, and compute the key of each full page that has none yet."""
        self.tokens.extend(tokens)
        if len(self.tokens) // self.page_size > len(self.keys):
            unkeyed = self.tokens[len(self.keys) * self.page_size :]
            parent = self.keys[-1] if self.keys else self.root_key
            self.keys += protocol.page_keys(parent, unkeyed, self.page_size)

    def page_start(self, position: int) -> int:
        """Round a position down to a page boundary."""
        return position // self.page_size * self.page_size

    def window_positions(self) -> WindowPositions:
        size = self.chunking.chunk_tokens
        reusable = len(self.request.tokens) - 1
        shared = min(self.shared_tokens, reusable)
        return WindowPositions(shared_prefix=shared // size * size, last_chunk=reusable // size * size)

    def stores_window_at(self, end: int) -> bool:
        """Return whether to store the windows at this end of a chunk, even though the job goes on.

        `host.retention` explains the choice of positions.
        """
        if not self.window_interval:
            return False
        positions = self.window_positions()
        if end == positions.shared_prefix:
            return True
        # The input's last chunk, and then one position in every interval of the answer.
        return end >= positions.last_chunk and (end - positions.last_chunk) % self.window_interval == 0

    def keys_between(self, start: int, end: int) -> list[bytes]:
        """Return the keys of the pages that end after position `start` and no later than `end`."""
        return self.keys[start // self.page_size : end // self.page_size]

    def tokens_shared_with(self, other: Job) -> int:
        """Return the length of the prefix that this job can expect to reuse from the full chunks of `other`."""
        if self.root_key != other.root_key:
            return 0
        chunks = common_chunks(self.chunk_hashes, other.chunk_hashes)
        common = min(chunks * self.chunking.chunk_tokens, self.reusable_tokens)
        if not self.window_interval:  # The model has no sparse layer groups, so a prefix may end with any chunk.
            return common

        # The prefix must end where `other` will keep a window. Positions that `other` has already passed do not count
        # here: their windows may be evicted, and the caller finds those that are still cached in the `PrefixTree`.
        reached = max(other.start, other.computed)
        window_ends = (other.start, *other.window_positions())
        return max((end for end in window_ends if reached <= end <= common), default=0)

    def submit_command(self, step_tokens: int) -> protocol.Submit:
        request = self.request
        return protocol.Submit(
            job=self.id,
            root=self.root_key,
            tokens=request.tokens,
            output_start=request.output_start,
            max_new_tokens=request.max_new_tokens,
            sampling=request.sampling,
            stop_token_ids=request.stop_token_ids,
            choice_index=request.choice_index,
            shared_tokens=self.shared_tokens,
            keys=tuple(self.keys),
            output_tokens=self.output_tokens,
            pinned_tokens=self.computed,
            overtakes=request.overtakes(len(request.tokens) - self.computed, step_tokens),
            owner=self.owner,
        )


class JobTable:
    """The jobs that have a reservation, by id and by stage, so that a new request need not visit the decoding ones."""

    def __init__(self) -> None:
        self._by_id: dict[int, Job] = {}
        self._by_stage: dict[JobStage, dict[int, Job]] = {stage: {} for stage in JobStage}

    def __getitem__(self, job_id: int) -> Job:
        return self._by_id[job_id]

    def __iter__(self) -> Iterator[Job]:
        return iter(self._by_id.values())

    def at(self, stage: JobStage) -> Collection[Job]:
        """Return a view of the jobs in one stage."""
        return self._by_stage[stage].values()

    def oldest_first(self, *stages: JobStage) -> list[Job]:
        """Return the jobs in these stages, in the order of their admission."""
        return sorted((job for stage in stages for job in self.at(stage)), key=attrgetter("id"))

    def add(self, job: Job) -> None:
        self._by_id[job.id] = job
        self._by_stage[job.stage][job.id] = job

    def advance(self, job: Job, stage: JobStage) -> None:
        """Move a job to a stage, and cancel the timer and the task that it no longer needs. ENDED removes it."""
        del self._by_stage[job.stage][job.id]
        job.stage = stage
        if stage is JobStage.ENDED:
            del self._by_id[job.id]
        else:
            self._by_stage[stage][job.id] = job

        if job.restore_wait_timer:
            job.restore_wait_timer.cancel()
        if job.image_task and stage.value > JobStage.PREFILLING.value:
            job.image_task.cancel()
