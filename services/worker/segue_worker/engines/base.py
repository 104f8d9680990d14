"""The interface between the worker and an inference engine.

An engine owns the model, the scheduler and the KV cache on the device. The worker owns routing messages, storage tiers,
verification and the catalog. The two talk in tokens and token ranges, never in page ids or device tensors, so an engine
may use any allocator and may run in another process.

One assignment goes through these calls:

    call                           caller            when
    reserve                        interpreter       an offer arrives
    plan_load, load, finish_load   restore manager   only if the reservation lists chunks to restore
    submit                         interpreter       the cached prefix is in place, and it is the request's turn
    (events)                       engine            once per step, ending with JobEnded
    grow                           interpreter       the output nears the end of its reservation
    cancel                         interpreter       optional, any time after submit
    release                        interpreter       after JobEnded, or instead of submit

The worker decides the order of requests, and submits no more at a time than the engine has lanes. A reservation may
therefore wait for minutes, and later ones may overtake it.

Checkpoints outlive their assignment. The engine announces each completed token range with `RangeCompleted` or from
`release`. The checkpointer may then `capture` it, and always ends with `settle_checkpoint`.

An engine honours every field of `Sampling` (see common.proto) or ends the job as invalid. In particular:

- A request that is `resumed` counts its earlier output for penalties, `min_tokens` and the grammar. An engine that does
  so only approximately or slowly lists the feature in `EngineInfo.non_preemptible_features`. The ingress then marks
  such requests `non_preemptible`, so that they are resumed only when that cannot be avoided.
- A grammar is compiled and evaluated without stalling the event loop or other jobs. The request's stop tokens are
  allowed wherever it may end, even before `min_tokens` if nothing else is.
- A request that `scores_prompt` reuses no KV cache, but leaves its own for others.
- A prompt's full pages can be shared from its first output token on, which is when its other choices arrive.

Threads: `capture` is called on the checkpointer's threads and may block. Everything else, including the event
sink, runs on the worker's event loop. Methods that are not `async` must answer from local state without waiting for a
device step.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from segue.continuation.layout import GroupRange, Layout, OpaqueGroup
from segue.continuation.objects import ObjectView
from segue.images import ImageRule
from segue.protocol.catalog_facts import ChunkEntry, LayerGroup, Model
from segue.protocol.messages import (
    NO_PROMPT_LOGPROBS,
    AssignmentId,
    DeclineReason,
    DecodeCost,
    FinishReason,
    GenerationRequest,
    Pages,
    PrefillCost,
    PromptLogprobs,
    Resident,
    SamplingFeature,
    TierCost,
    TokenLogprobs,
)
from segue.token_ids import TokenIds
from segue_worker.paging.advertised import ResidencyUpdate as ResidencyUpdate
from segue_worker.paging.ranges import CheckpointRange as CheckpointRange
from segue_worker.read_cost import CostMeter

MIN_LOGPROB = -9999.0  # JSON has no infinity. OpenAI and vLLM use the same floor.

NAN_ERROR = "the model's output contains NaN; retry, and if this recurs, check the worker's device and dtype"
"""The error of a job whose step has produced NaN. No KV cache of that step may be reused or stored."""

# --- Description and statistics ---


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
        images: How the model shows an image, or why it is text-only. A prompt with an image's run is then invalid.
    """

    model: Model
    served_model_name: str
    layout: Layout
    page_size: int
    lanes: int
    max_num_batched_tokens: int
    folder: Path | None = None
    non_preemptible_features: tuple[SamplingFeature, ...] = ()
    images: ImageRule | str = "only workers with --engine vllm take images"


def catalog_groups(layout: Layout) -> tuple[LayerGroup, ...]:
    """Convert a KV cache layout to the form used in `Model.groups`."""
    return tuple(
        LayerGroup(group.name, (), group.window or 0, page_tokens=group.page_tokens, page_bytes=group.page_bytes)
        if isinstance(group, OpaqueGroup)
        else LayerGroup(group.name, group.layers, group.window or 0, group.kv_heads, group.head_dim, group.dtype)
        for group in layout.groups
    )


@dataclass(frozen=True, slots=True)
class EngineStats:
    """KV cache usage and counters.

    Attributes:
        pages: Current page counts by layer group name.
        evicted_pages: Pages evicted since startup, by reason.
        coalesced_jobs: Jobs now waiting for another job to compute a shared prefix.
        preemptions: Running jobs that lost their KV cache and had to recompute it. Admission should prevent this.
        prefilled_tokens: Prompt tokens computed since startup.
        layers_started: Model layers begun since startup, which shows that a slow step is moving. 0 if unknown.
        draft_tokens: Tokens that speculative decoding has proposed since startup.
        accepted_tokens: Those of them that the model has confirmed.
        fetching_jobs: Jobs now waiting for their images.
        fetched_images: Images read from the bucket since startup.
        delayed_jobs: Jobs that may now wait for any length of time while others generate, without having stalled.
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

    @property
    def largest_group(self) -> Pages:
        """Page counts of the largest layer group, which routers treat as the worker's capacity."""
        return max(self.pages.values(), key=lambda pages: pages.total)


@dataclass(frozen=True, slots=True, eq=False)
class PendingCall:
    """One unfinished call to the device or the engine's process. `task` completes "the engine did not ..."."""

    task: str


# --- Admission ---


@dataclass(frozen=True, slots=True)
class Reservation:
    """The result of a successful `Engine.reserve`.

    Attributes:
        cached_tokens: Length of the prompt prefix that is already on the device.
        chunks_to_restore: The offered chunks that extend that prefix, in order.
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
    """No worker could run the request. Engines report this as `JobEnded.invalid`; it must not quote tenant data."""


# --- Events, in the order in which a job (a submitted assignment) produces them ---


@dataclass(frozen=True, slots=True)
class JobStarted:
    """Prefill is starting at position `cached_tokens`, which may be later than the reservation reported."""

    assignment: AssignmentId
    cached_tokens: int


@dataclass(frozen=True, slots=True)
class PrefillProgress:
    """A step of chunked prefill, other than the last, has computed the prompt up to position `end`."""

    assignment: AssignmentId
    end: int


@dataclass(frozen=True, slots=True)
class PrefillFinished:
    """The whole prompt is computed. The optional timings help routers calibrate their TTFT predictions.

    Attributes:
        computed_tokens: Prompt tokens that this job computed rather than reused.
        first_token_ms: Part of the time since `JobStarted` that went to sampling the first token.
        queued_ms: Part of that time that went to earlier prompts in the same batch.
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

    Chunks arrive in order, but a chunk is announced again if its window turns out to be worth storing.
    """

    assignment: AssignmentId
    range: CheckpointRange


@dataclass(frozen=True, slots=True)
class JobEnded:
    """A job's last event: the device no longer touches its memory.

    Exactly one of `finish_reason`, `error` and `cancelled` is set. `invalid` marks an error as the request's own fault,
    which reaches the client as a 400 and is not retried. An engine that learns of its cache hits only now reports none
    in `PrefillFinished`, and sets `cached_tokens` together with `finish_reason`.
    """

    assignment: AssignmentId
    finish_reason: FinishReason = FinishReason.UNSPECIFIED
    error: str = ""
    cancelled: bool = False
    invalid: bool = False
    cached_tokens: int | None = None
    lost_images: tuple[str, ...] = ()  # With `invalid`, the digests of the images that the ingress must store again.

    @classmethod
    def from_error(cls, assignment: AssignmentId, error: Exception) -> JobEnded:
        return cls(assignment, error=str(error) or type(error).__name__, invalid=isinstance(error, InvalidJobError))


@dataclass(frozen=True, slots=True)
class EngineFailed:
    """The engine can no longer compute. This precedes the jobs' ends, so the worker knows which were running."""


JobEvent = JobStarted | PrefillProgress | PrefillFinished | TokensGenerated | RangeCompleted | JobEnded
EngineEvent = JobEvent | EngineFailed
EventSink = Callable[[Sequence[EngineEvent]], None]


# --- KV cache transfer ---


@dataclass(frozen=True, slots=True)
class ChunkLoad:
    """The parts of one stored chunk that the engine needs.

    Attributes:
        entry: The chunk's catalog entry.
        tokens: The request's token ids in this chunk, for verifying the stored objects.
        ranges: The ranges to load. A sliding-window group is absent if the chunk lies before its window.
    """

    entry: ChunkEntry
    tokens: TokenIds
    ranges: tuple[GroupRange, ...]


class KVConnector(Protocol):
    """The part of an engine that `kv_transfer` uses to copy KV cache to and from the device."""

    async def allocate_host_memory(self, size: int) -> memoryview:
        """Return `size` writable, page-aligned bytes that the device can copy from and to without staging.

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

        The restore manager calls this between `reserve` and `submit`, with `Reservation.chunks_to_restore`. If a
        chunk is unavailable it calls again with fewer chunks, because a sliding window then needs earlier
        tokens. The new plan replaces the old one and omits what is already loaded.
        """
        ...

    async def load(self, assignment: AssignmentId, chunk: ChunkLoad, objects: Sequence[ObjectView]) -> None:
        """Copy one planned chunk into the engine without stalling decode.

        The restorer starts its calls in plan order, and has several under way at a time. After one has raised, the
        others may still succeed, and `finish_load` follows once all have ended.

        `objects` holds one verified stored object for each of `chunk.ranges`. The caller reuses their memory
        afterwards, so a cancelled call must finish or abort its copy before it raises.
        """
        ...

    def finish_load(self, assignment: AssignmentId, end: int) -> int:
        """End a restore that loaded chunks up to position `end`. The restore manager calls this once, last.

        Returns:
            The usable prefix length: `end` if every layer group is complete there, otherwise the reserved length.
        """
        ...

    def capture(self, token_range: CheckpointRange, targets: Mapping[str, ObjectView]) -> Collection[str] | None:
        """Copy an announced, unsettled range straight into the KV tensors of stored objects, by layer group name.

        The checkpointer calls this on several threads at once, also for one sequence, while decode continues. A
        waiting checkpoint must not block admission, so the range may have been evicted by then. A target for a sparse
        group is passed only with a range `with_window`. The device has stopped writing when the call ends in any way.

        Returns:
            The targets that were filled: all but those whose sliding window or state has left the range. None if the
            range is gone. A copy that fails raises instead.
        """
        ...

    def settle_checkpoint(self, token_range: CheckpointRange, *, durable: bool) -> None:
        """Record that the checkpointer has stored (`durable`) or dropped a range. Unknown ranges are ignored.

        For a range `with_window`, this is the window's result, and the other groups may still be captured afterwards.
        """
        ...

    def backfill(self, failed: CheckpointRange, skip: Container[str]) -> Sequence[CheckpointRange]:
        """Announce the chunks up to `failed` again, and `failed` itself, after the checkpointer found a gap there.

        Returns:
            The ranges in order, without those whose hashes are in `skip`; the caller must settle each. Empty if
            `failed` has been evicted.
        """
        ...


class Engine(KVConnector, Protocol):
    """An inference engine. The module docstring gives the order of calls and their threads."""

    # Lifecycle: called by `Worker`.

    def describe(self) -> EngineInfo:
        """Return the engine's fixed properties. This works before `start`."""
        ...

    def start(self, sink: EventSink) -> None:
        """Start the engine. It passes each step's events to `sink` as one batch, never from inside another method.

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
        output_tokens: int | None = None,
        min_cached_tokens: int = 0,
        chain: Sequence[ChunkEntry] = (),
        shared_tokens: int = 0,
    ) -> Reservation:
        """Reserve KV cache for a request's input and the beginning of its output, entirely or not at all.

        Args:
            assignment: Identifies the request in all later calls and events.
            request: The request. Tokens from `output_start` on are the output of an earlier attempt, and must count
                as output for sampling. Prefixes may be shared only between requests with the same `tenant_salt`.
            output_tokens: The new tokens to reserve, or None for all of `max_new_tokens`. A job that has generated them
                waits in its lane, without delaying other jobs, until `grow` or `cancel`.
            min_cached_tokens: Prefix length that the router expects to be cached, or being computed, on the device.
            chain: Stored chunks that could extend that prefix. They are ignored unless they match the prompt.
            shared_tokens: Prefix length that earlier requests have computed anywhere, whether or not it is usable. A
                model with sparse layer groups stores its windows there, for the next request with that prefix.

        Raises:
            AdmissionError: If the request does not fit or the expected prefix is gone. Nothing changes in that case.
        """
        ...

    def grow(self, assignment: AssignmentId, output_tokens: int) -> None:
        """Extend a reservation to `output_tokens` new tokens in all. This is harmless after the job has ended.

        The caller asks for no more than `max_new_tokens`, and than fit the model's `max_context` after the input.

        Raises:
            AdmissionError: If there is no room. Nothing changes in that case.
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

        No later request reuses or waits for anything that the tenant has cached or reserved so far, and
        `residency_since` reports it as removed. Its unsettled ranges count as evicted. Requests that are already
        reserved finish undisturbed, but announce no more ranges and leave nothing cached. Later requests are cached as
        usual. Device memory is not overwritten until it is reused.

        A `capture` that is under way may still succeed, so the caller must discard the tenant's earlier ranges itself.

        Args:
            owner: The tenant's component in object keys.

        Returns:
            The tenant's reserved assignments. Nothing from before the call is left once each has been released.
        """
        ...

    # Observation: called at any time for offer replies, heartbeats and metrics.

    def queue_ms(self) -> float:
        """Predict how long a new request would wait before its prefill starts, counting unsubmitted requests."""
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

    def residency_since(self, version: int | None) -> ResidencyUpdate:
        """Return prefix cache changes after `version`, or a snapshot if it is None or too old."""
        ...

    def inflight_prefixes(self) -> Sequence[Resident]:
        """Return the prefixes that admitted requests have yet to compute, with their expected arrival times."""
        ...
