"""The interface between the worker and an inference engine.

An engine owns the model, the scheduler and the KV cache on the device. The worker owns routing messages, storage tiers,
verification and the catalog. The two talk in tokens and token ranges, never in page ids or device tensors, so an engine
may use any allocator and may run in another process.

Callers and threads
-------------------

Every method is called in the worker's process, and every method except `capture` on its event loop. An engine may
compute elsewhere: the native engine on a thread, vLLM in a child process, and the remote engine in a server. It must
deliver its events on the event loop, and a method that is not `async` must never wait for a step of the device.

    Startup and shutdown (`server.py`, `worker.py` and `kv_transfer/storage.py`)
        describe                at any time
        allocate_host_memory    once, before `start`, if the worker stores KV cache
        start                   once
        warm_up                 once, before the first request
        set_tier_costs          about once a second
        forget_costs            before a test prompt, while there is no job
        aclose                  at shutdown

    Each assignment, in this order (`endpoint/interpreter.py`, and `kv_transfer/restore` for the loads)
        reserve                 when an offer arrives
        plan_load               if the reservation lists chunks to restore
        load                    for each planned chunk
        finish_load             when the restore ends
        submit                  when the cached prefix is in place and a lane is free
        grow                    whenever the output nears the end of its reservation
        cancel                  optionally, at any time after `submit`
        release                 after `JobEnded`, or instead of `submit`

    Each token range that the engine announces, also after its assignment has ended (`kv_transfer/checkpoint`)
        capture                 to copy the range off the device; runs on the checkpointer's threads, and may block
        backfill                if an earlier chunk of its sequence turns out not to be stored
        settle_checkpoint       last, whether the range was stored or dropped

    At any time
        purge                   when a tenant's data is deleted (`kv_transfer/cleanup`)
        queue_ms, stats, ...    for offer replies, heartbeats, metrics and the watchdog (`endpoint`)

The worker decides the order of requests, and submits no more at a time than the engine has lanes. A reservation may
therefore wait for minutes, and later reservations may overtake it.

Events
------

A submitted assignment is a job. The engine reports on it through the sink that `start` receives:

    JobStarted -> PrefillProgress ... -> PrefillFinished -> TokensGenerated ... -> JobEnded

`JobEnded` can come at any point. In between, `RangeCompleted` announces each full chunk that is ready for a checkpoint.

Checkpoints
-----------

A `CheckpointRange` goes through three steps, during which its pages can still be evicted:

1. The engine announces it, in a `RangeCompleted` event or in the result of `release` or `backfill`.
2. The checkpointer calls `capture`, which copies it into objects in the RAM tier.
3. The checkpointer settles it: `settle_checkpoint` tells the engine whether it was stored or dropped.

A layer group with a sliding window or recurrent state helps only a request that continues exactly where it was stored.
An engine may therefore treat such a group as sparse, and have it stored only at likely boundaries, such as the last one
of a prompt. It sets `with_window` on the ranges that need it. The other groups are stored for every range.

Sampling
--------

An engine honours every field of `Sampling` (see common.proto) or ends the job as invalid. In particular:

- The tokens of a `resumed` request end with the output of earlier attempts. That output counts for penalties,
  `min_tokens` and the grammar. An engine that resumes a feature only approximately or slowly lists it in
  `EngineInfo.non_preemptible_features`. The ingress then marks requests that use the feature `non_preemptible`, so that
  they are resumed only when that cannot be avoided.
- A grammar is compiled and evaluated without stalling the event loop or other jobs. The request's stop tokens are
  allowed wherever the grammar may end. Before `min_tokens`, they are allowed only if no other token is.
- A request for prompt logprobs (`scores_prompt`) reuses no KV cache, but later requests may reuse its KV cache.
- Other requests must be able to share a prompt's full pages once it has its first output token. A request with `n > 1`
  relies on this: each choice is a separate assignment, and the others are sent after the first one has a token.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from segue.continuation.layout import GroupRange, Layout, OpaqueGroup
from segue.continuation.objects import ObjectView
from segue.image_rules import ImageRule, TextOnly
from segue.protocol.catalog_facts import ChunkEntry, LayerGroup, Model
from segue.protocol.common import (
    NO_PROMPT_LOGPROBS,
    AssignmentId,
    DeclineReason,
    FinishReason,
    GenerationRequest,
    PromptLogprobs,
    SamplingFeature,
    TokenLogprobs,
)
from segue.protocol.worker_messages import DecodeCost, Pages, PrefillCost, Resident, TierCost
from segue.token_ids import TokenIds
from segue_worker.engines.step_log import TimedStep
from segue_worker.paging.advertised import ResidencyUpdate as ResidencyUpdate
from segue_worker.paging.ranges import CheckpointRange as CheckpointRange
from segue_worker.read_cost import CostMeter

MIN_LOGPROB = -9999.0  # JSON has no infinity. OpenAI and vLLM use the same floor.

NAN_ERROR = "the model's output contains NaN; retry, and if this recurs, check the worker's device and dtype"
"""The error of a job whose step has produced NaN. No KV cache of that step may be reused or stored."""

# --- Description and statistics ---

_NO_IMAGES = TextOnly("only workers with --engine vllm or remote take images")


@dataclass(frozen=True, slots=True)
class EngineInfo:
    """Properties of an engine that never change while it runs.

    Attributes:
        model: The model as registered in the catalog. Its fingerprint must cover everything that affects KV bytes.
        served_model_name: The name that clients use.
        layout: The KV cache's layer groups, with their shapes and attention windows.
        page_size: Tokens per KV cache page (vLLM's block size).
        lanes: Maximum sequences in one batch.
        max_num_batched_tokens: Maximum tokens in one step.
        folder: The model's files, or None if the engine reads none.
        non_preemptible_features: The features that the engine resumes only approximately or slowly.
        images: The rule by which an image becomes placeholder tokens in a prompt. For a text-only model, this is the
            reason why it takes no images, and a prompt with such placeholders is invalid.
        ranks: The data-parallel ranks, each of which runs its own batch on an equal share of the lanes.
        allows_overtaking: Whether the engine follows `GenerationRequest.overtakes`.
        adapters: The LoRA adapters of `model` by their served names. Each has its own fingerprint, and shares
            everything else with `model`.
        may_write_to_disk: Whether the engine may itself put tokens or KV cache on a disk. It must then fail a request
            that is `memory_only`.
    """

    model: Model
    served_model_name: str
    layout: Layout
    page_size: int
    lanes: int
    max_num_batched_tokens: int
    folder: Path | None = None
    non_preemptible_features: tuple[SamplingFeature, ...] = ()
    images: ImageRule | TextOnly = _NO_IMAGES
    ranks: int = 1
    allows_overtaking: bool = True
    adapters: Mapping[str, Model] = field(default_factory=dict)
    may_write_to_disk: bool = False

    @property
    def models(self) -> dict[str, Model]:
        """All models by their served names, beginning with `model`."""
        return {self.served_model_name: self.model, **self.adapters}


def catalog_groups(layout: Layout) -> tuple[LayerGroup, ...]:
    """Convert a KV cache layout to the form used in `Model.groups`."""
    groups = []
    for group in layout.groups:
        window = group.window or 0  # The catalog writes full attention as 0.
        if isinstance(group, OpaqueGroup):  # Only the size of its pages is known, and not their tensors.
            converted = LayerGroup(
                group.name, layers=(), window=window, page_tokens=group.page_tokens, page_bytes=group.page_bytes
            )
        else:
            converted = LayerGroup(group.name, group.layers, window, group.kv_heads, group.head_dim, group.dtype)
        groups.append(converted)
    return tuple(groups)


@dataclass(frozen=True, slots=True)
class EngineStats:
    """KV cache usage and counters.

    Attributes:
        pages: Current page counts by layer group name.
        evicted_pages: Pages evicted since startup, for each reason that the engine can tell apart, even if none were.
        coalesced_jobs: Jobs now waiting for another job to compute a shared prefix.
        preemptions: Engine preemptions, in which a running job lost its KV cache and had to recompute it. Admission
            should prevent them. The worker's own preemptions are not counted here.
        prefilled_tokens: Prompt tokens computed since startup, apart from those of test prompts.
        layers_started: Model layers begun since startup, which shows that a slow step is moving. 0 if unknown.
        draft_tokens: Tokens that speculative decoding has proposed since startup.
        accepted_tokens: Draft tokens that the model has accepted.
        fetching_jobs: Jobs now waiting for their images.
        fetched_images: Images read from the bucket since startup.
        delayed_jobs: Jobs that have a known reason to produce no tokens while other jobs do, such as waiting in a
            remote server's queue. The watchdog does not treat them as stalled.
        silence_ms: How long a remote server has failed to respond. It is 0 for the other engines.
        missing_models: The fingerprints in `EngineInfo.models` that a remote server no longer has.
        lacks_isolation: Whether the engine fails a request that `needs_isolation`.
        server_pages: A remote server's KV cache, of which the jobs need the `reserved` part. Unlike `pages`, it limits
            nothing. It is empty for the other engines, and if the cache's size is unknown.
        server_offloads: Whether a remote server may load prefixes that the engine does not advertise.
    """

    pages: Mapping[str, Pages]
    evicted_pages: Mapping[str, int]
    coalesced_jobs: int = 0
    preemptions: int = 0
    prefilled_tokens: int = 0
    layers_started: int = 0
    draft_tokens: int = 0
    accepted_tokens: int = 0
    fetching_jobs: int = 0
    fetched_images: int = 0
    delayed_jobs: Container[AssignmentId] = ()
    silence_ms: int = 0
    missing_models: Container[str] = ()
    lacks_isolation: bool = False
    server_pages: Pages = field(default_factory=Pages)
    server_offloads: bool = False

    @property
    def largest_group(self) -> Pages:
        """Page counts of the largest layer group, which routers treat as the worker's capacity."""
        return max(self.pages.values(), key=lambda pages: pages.total)


@dataclass(frozen=True, slots=True, eq=False)
class PendingCall:
    """An unfinished call to the device or the engine's process. The watchdog times each instance separately.

    Attributes:
        task: A verb phrase for the timeout's message "the engine did not ...", such as "copy KV cache to the device".
    """

    task: str


# --- Admission ---


@dataclass(frozen=True, slots=True)
class Reservation:
    """The result of a successful `Engine.reserve`.

    Attributes:
        cached_tokens: Length of the prompt prefix that is already on the device.
        chunks_to_restore: The stored chunks, out of the `chain` passed to `reserve`, that extend that prefix, in order.
        chunk_hashes: The hash of each full chunk of the input, so that the checkpointer need not compute them again.
            An engine that announces no checkpoints may leave it empty.
    """

    cached_tokens: int
    chunks_to_restore: tuple[ChunkEntry, ...]
    chunk_hashes: Sequence[str] = field(default=(), compare=False, repr=False)


class AdmissionError(Exception):
    """The engine cannot admit a request. `reason` is INSUFFICIENT_PAGES or PREFIX_GONE."""

    def __init__(self, reason: DeclineReason, detail: str) -> None:
        super().__init__(detail)
        self.reason = reason


class InvalidJobError(ValueError):
    """The engine refuses the request, and reports `JobEnded.invalid`. The message must not quote tenant data."""


# --- Events, in the order in which a job (a submitted assignment) produces them ---


@dataclass(frozen=True, slots=True)
class JobStarted:
    """Prefill is starting at position `cached_tokens`, which may be later than the reservation reported."""

    assignment: AssignmentId
    cached_tokens: int
    merges_steps: bool = False  # Whether each of the job's `TokensGenerated` will have the tokens of several steps.


@dataclass(frozen=True, slots=True)
class PrefillProgress:
    """A step of chunked prefill, other than the last, has computed the prompt up to position `end`."""

    assignment: AssignmentId
    end: int


@dataclass(frozen=True, slots=True)
class PrefillFinished:
    """The whole prompt is computed. The optional timings help routers calibrate their TTFT predictions.

    They separate this prompt's prefill from the rest of the time since `JobStarted`:

        JobStarted                                        PrefillFinished
            |   queued_ms   |   prefill   |   first_token_ms   |

    Attributes:
        computed_tokens: Prompt tokens that this job computed rather than reused.
        first_token_ms: The time that went to sampling the first token.
        queued_ms: The time that went to earlier prompts in the same batch.
    """

    assignment: AssignmentId
    computed_tokens: int
    first_token_ms: float = 0.0
    queued_ms: float = 0.0


@dataclass(frozen=True, slots=True)
class TokensGenerated:
    """Output tokens from one step, including a stop token.

    Attributes:
        logprobs: One entry per token if requested. The values are finite and come from the raw logits.
        prompt_logprobs: Set with the job's first token if the request `scores_prompt`.
    """

    assignment: AssignmentId
    tokens: tuple[int, ...]
    logprobs: tuple[TokenLogprobs, ...] = ()
    prompt_logprobs: PromptLogprobs = NO_PROMPT_LOGPROBS


@dataclass(frozen=True, slots=True)
class RangeCompleted:
    """A full chunk of KV cache, from prefill or decode, is final and can be captured.

    Chunks arrive in order. A chunk is announced a second time, as a range `with_window`, if the engine later decides
    to store its sliding windows or recurrent state too.
    """

    assignment: AssignmentId
    range: CheckpointRange


@dataclass(frozen=True, slots=True)
class JobEnded:
    """A job's last event: the device no longer touches its memory.

    Exactly one of `finish_reason`, `error` and `cancelled` is set.

    Attributes:
        invalid: Whether the engine has refused the request, which gives `ResultStatus.INVALID`.
        cached_tokens: The prefix cache hits, from an engine that learns them only at the end, as the remote engine
            does. Such an engine counts the whole prompt as computed in `PrefillFinished`. Set with `finish_reason`.
        lost_images: With `invalid`, the digests of the images that the ingress must store again.
        full: With `error`, whether a remote server had no room for the request, which gives `ResultStatus.FULL`.
        shutting_down: With `error`, whether a remote server has aborted the request before its first token.
    """

    assignment: AssignmentId
    finish_reason: FinishReason = FinishReason.UNSPECIFIED
    error: str = ""
    cancelled: bool = False
    invalid: bool = False
    cached_tokens: int | None = None
    lost_images: tuple[str, ...] = ()
    full: bool = False
    shutting_down: bool = False

    @classmethod
    def from_error(cls, assignment: AssignmentId, error: Exception) -> JobEnded:
        return cls(assignment, error=str(error) or type(error).__name__, invalid=isinstance(error, InvalidJobError))


@dataclass(frozen=True, slots=True)
class EngineFailed:
    """The engine can no longer compute. This precedes the jobs' ends, so the worker knows which were running."""

    may_be_kill: bool = False  # Whether the engine cannot tell its crash from a kill.


JobEvent = JobStarted | PrefillProgress | PrefillFinished | TokensGenerated | RangeCompleted | JobEnded
EngineEvent = JobEvent | EngineFailed
EventSink = Callable[[Sequence[EngineEvent]], None]


# --- KV cache transfer ---


@dataclass(frozen=True, slots=True)
class ChunkLoad:
    """The parts of one stored chunk that the engine needs.

    Attributes:
        tokens: The request's token ids in this chunk, for verifying the stored objects.
        ranges: The ranges to load. A sliding-window group is absent if the chunk lies before its window.
    """

    entry: ChunkEntry
    tokens: TokenIds
    ranges: tuple[GroupRange, ...]


class KVConnector(Protocol):
    """The part of an engine that `kv_transfer` uses to copy KV cache to and from the device."""

    async def allocate_host_memory(self, size: int) -> memoryview:
        """Return `size` writable, page-aligned bytes that the device can copy from and to directly.

        Storage calls this once, before `Engine.start`, and keeps the RAM tier there. Every object that it passes to
        `load` or `capture` begins at a multiple of 4,096 bytes in this memory, which stays valid after `aclose`.

        Raises:
            StartError: If the memory cannot be allocated or pinned.
        """
        ...

    @property
    def load_meter(self) -> CostMeter:
        """Measured cost of `load`, which is added to each storage tier's own cost."""
        ...

    def plan_load(self, assignment: AssignmentId, chunks: Sequence[ChunkEntry]) -> tuple[ChunkLoad, ...]:
        """List what must be loaded so that prefill can start at the end of the last chunk.

        The restore calls this between `reserve` and `submit`, with `Reservation.chunks_to_restore`. If a chunk is
        unavailable, it calls again with the chunks before that one. The new plan replaces the old one and omits what
        is already loaded.

        A shorter restore can need other objects. With chunks 1 to 4 and a sliding window as long as one chunk, the
        window's group is loaded only for chunk 4. If chunk 4 is unavailable, that group is needed for chunk 3.
        """
        ...

    async def load(self, assignment: AssignmentId, chunk: ChunkLoad, objects: Sequence[ObjectView]) -> None:
        """Copy one planned chunk into the engine without stalling decode.

        The restore starts its calls in plan order, and runs several at a time. After a call has raised, the other
        calls may still succeed. `finish_load` follows once all have ended.

        Args:
            assignment: The reservation to load into.
            chunk: An element of the latest result of `plan_load`.
            objects: One verified stored object for each of `chunk.ranges`. The caller reuses their memory afterwards,
                so a cancelled call must finish or abort its copy before it raises.
        """
        ...

    def finish_load(self, assignment: AssignmentId, end: int) -> int:
        """End a restore that loaded chunks up to position `end`. The restore calls this once, last.

        Returns:
            The usable prefix length: `end` if every layer group is complete there, otherwise the reservation's
            `cached_tokens`.
        """
        ...

    def capture(self, token_range: CheckpointRange, targets: Mapping[str, ObjectView]) -> Collection[str] | None:
        """Copy a range from the device straight into the KV tensors of stored objects.

        The checkpointer calls this on several of its threads at once, even for one sequence, while decode continues.
        When the call returns or raises, the device must have stopped writing to the targets.

        Args:
            token_range: A range that the engine has announced, and that has not been passed to `settle_checkpoint`.
                It may have been evicted since, because a waiting checkpoint must not block admission.
            targets: The objects to fill, by layer group name. Sparse groups appear only for a range `with_window`.

        Returns:
            The names of the groups that were filled, or None if the range has been evicted. A group is missing if its
            sliding window or recurrent state has moved past the range. A copy that fails raises instead.
        """
        ...

    def settle_checkpoint(self, token_range: CheckpointRange, *, durable: bool) -> None:
        """Record that the checkpointer has stored (`durable`) or dropped a range. Unknown ranges are ignored.

        For a range `with_window`, `durable` refers to its sparse groups. The other groups may still be captured later.
        """
        ...

    def backfill(self, last: CheckpointRange, skip: Container[str]) -> Sequence[CheckpointRange]:
        """Announce a sequence's chunks again, from its start up to and including `last`.

        A chunk can be published only after its parent. The checkpointer calls this when it finds a parent missing.

        Args:
            last: The range that lacks its parent. It may have been settled.
            skip: The hashes of chunks to leave out.

        Returns:
            The ranges in order. The caller must settle each. Empty if `last` has been evicted.
        """
        ...


class Engine(KVConnector, Protocol):
    """An inference engine. The module docstring gives the order of calls and their threads."""

    # Lifecycle: called by `Worker`.

    def describe(self) -> EngineInfo:
        """Return the engine's fixed properties. This works before `start`."""
        ...

    def start(self, sink: EventSink) -> None:
        """Start the engine, which then calls `sink` on the event loop with each step's events as one batch.

        The engine must never call `sink` from inside another method of this interface.

        An engine that can no longer compute must send `EngineFailed`, end its jobs, and crash a supervised task or
        thread, which stops the worker.
        """
        ...

    async def warm_up(self) -> None:
        """Compile and measure, once, between `start` and the first `reserve`. Emit no events and cache nothing."""
        ...

    def set_tier_costs(self, costs: Sequence[TierCost]) -> None:
        """Receive the measured restore costs about once a second. An engine may use them to choose what to evict."""
        ...

    def forget_costs(self) -> None:
        """Let the next steps replace the measured prefill and decode costs."""
        ...

    async def aclose(self) -> None:
        """Stop computing, after delivering a cancelled `JobEnded` for every remaining job.

        No load is running at this point. `release` and the checkpoint methods must stay callable afterwards.
        """
        ...

    # Requests: called by the endpoint's interpreter.

    def reserve(
        self,
        assignment: AssignmentId,
        request: GenerationRequest,
        *,
        fingerprint: str = "",
        output_tokens: int | None = None,
        min_cached_tokens: int = 0,
        chain: Sequence[ChunkEntry] = (),
        shared_tokens: int = 0,
    ) -> Reservation:
        """Reserve KV cache for a request's input and the beginning of its output, entirely or not at all.

        Args:
            assignment: Identifies the request in all later calls and events.
            request: The request. Its `output_start` is the length of the prompt. Any later tokens are the output of
                an earlier attempt, and must count as output for sampling. Prefixes may be shared only between
                requests with the same `prefix_salt`.
            fingerprint: Selects one of `EngineInfo.models`. The default is the first.
            output_tokens: The new tokens to reserve, or None for all of `max_new_tokens`. A job that has generated them
                waits in its lane, without delaying other jobs, until `grow` or `cancel`.
            min_cached_tokens: Prefix length that the router expects to be cached, or being computed, on the device.
                The reason for a refusal is PREFIX_GONE if the engine no longer has it.
            chain: Stored chunks that could extend that prefix. They are ignored unless they match the prompt.
            shared_tokens: Length of the prefix that this prompt shares with earlier requests on any worker, even if
                its KV cache cannot be reused. A model with sparse layer groups stores them at that boundary, so that
                the next request with this prefix can restore it.

        Raises:
            AdmissionError: If the request does not fit or the expected prefix is gone. Nothing changes in that case.
        """
        ...

    def grow(self, assignment: AssignmentId, output_tokens: int) -> None:
        """Extend a reservation to `output_tokens` new tokens in all. This is harmless after the job has ended.

        The caller keeps `output_tokens` within `max_new_tokens`, and input plus output within the model's context.

        Raises:
            AdmissionError: If the KV cache lacks the capacity. Nothing changes in that case.
        """
        ...

    def submit(self, assignment: AssignmentId) -> None:
        """Queue a reserved request. Exactly one `JobEnded` follows; an invalid request fails there, not here."""
        ...

    def cancel(self, assignment: AssignmentId) -> None:
        """Ask a job to stop. Its memory stays in use until `JobEnded`. Unknown and ended jobs are ignored."""
        ...

    def release(self, assignment: AssignmentId) -> Sequence[CheckpointRange]:
        """Free a reservation, exactly once, when no job or load uses it. Computed tokens stay in the prefix cache.

        Returns:
            Ranges to checkpoint that no `RangeCompleted` has announced, normally the final partial chunk.
        """
        ...

    def purge(self, owner: str) -> Collection[AssignmentId]:
        """Forget a tenant's cached prefixes and their token ids at once. Call this once for each purge.

        - Later requests neither reuse nor wait for the tenant's earlier prefixes. They are cached as usual.
        - `residency_since` reports the prefixes as removed, and their unsettled ranges count as evicted.
        - Requests that are already reserved finish, but announce no more ranges and leave nothing cached.
        - Device memory is not overwritten until it is reused.

        A `capture` that is under way may still succeed, so the caller must discard the tenant's earlier ranges itself.

        Args:
            owner: The tenant's component in object keys.

        Returns:
            The tenant's reserved assignments. The purge is complete once they have all been released.
        """
        ...

    # Observation: called at any time for offer replies, heartbeats and metrics.

    def queue_ms(self) -> float:
        """Predict how long a new request would wait for its prefill, behind jobs and unsubmitted reservations."""
        ...

    def stats(self) -> EngineStats:
        """Return current KV cache usage and counters."""
        ...

    def pending_calls(self) -> Collection[PendingCall]:
        """Return the calls other than steps that are under way, such as copies of KV cache.

        The worker's watchdog times these and the steps, so an engine needs no timeouts of its own.
        """
        ...

    def prefill_costs(self) -> Sequence[PrefillCost]:
        """Return the prefill time per token by ascending prompt length. Empty until measured."""
        ...

    def decode_costs(self) -> Sequence[DecodeCost]:
        """Return the decode step time by ascending batch size. Empty until measured."""
        ...

    def take_steps(self) -> Sequence[TimedStep]:
        """Return the steps that have finished since the last call, if the engine can time them."""
        ...

    def residency_since(self, version: int | None) -> ResidencyUpdate:
        """Return the prefixes that have been added to or removed from the device, for a heartbeat.

        Args:
            version: The `version` of the previous result. If it is None or too old, the result lists all prefixes.
        """
        ...

    def inflight_prefixes(self) -> Sequence[Resident]:
        """Return the prefixes that admitted requests have yet to compute, each with the time until it is ready."""
        ...
