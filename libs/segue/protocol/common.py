"""Immutable values that several messages contain, and the two messages that both tunnels carry.

Most classes mirror `protos/segue/v1/common.proto` field by field.

Durations are in milliseconds, tokens are token ids, and hashes are lowercase hex. A choice is one of the `n`
completions that a client asks for. Each choice is a request of its own.

The time to first token is predicted once and measured twice:

    Candidate.ttft_ms       The router's prediction, which `AttemptReport` and `Served` repeat as `predicted_ttft_ms`.
    AttemptReport.ttft_ms   Measured by the router, from its offer until the first token arrives.
    Timings.ttft_ms         Measured by the worker, from its acceptance until it has the first token.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from enum import IntEnum, StrEnum
from hashlib import blake2b
from typing import NamedTuple

from segue.protocol.catalog_facts import ChunkEntry
from segue.token_ids import TokenIds

CRASH_RESET_TOKENS = 256
"""Output tokens after which a request's earlier losses of workers or routers no longer count against it.

A request that loses too many fails, because it may be what crashes them. One that makes progress gets a new count.
"""
MAX_PROMPT_LOGPROBS = 1 << 19
"""Limit on prompt tokens times `Sampling.prompt_logprobs`, so that the values fit one tunnel frame.

A value takes up to 7 bytes: 4 for the float and 3 for its token id.
"""
_SUPPRESSION_BIAS = -100.0  # The lowest bias that OpenAI's and vLLM's APIs take.
GROWTH_TOKENS = 64
"""Output tokens for which a worker reserves KV cache ahead of an answer. The reservation grows as the answer does."""
LONG_CONVERSATION_TOKENS = 2_048
"""A conversation of at least this many tokens is costly to prefill again.

The conversation's next turn is therefore worth running on a draining worker that has its KV cache. Its KV cache is
also worth prefetching onto another worker.
"""
QUANTUM_TOKENS = 1_024
"""Tokens that an attempt generates before it may be preempted for a request that has waited too long."""


class WorkerProcess(NamedTuple):
    """One run of a worker, from its start until it exits. Messages carry its two fields separately."""

    worker: str
    epoch: int


class Tier(IntEnum):
    """The location of a prefix's KV cache, cheapest first.

    INFLIGHT means that the worker is prefilling the prefix now. NONE means that the prefix must be computed.
    """

    UNSPECIFIED = 0
    GPU = 1
    INFLIGHT = 2
    RAM = 3
    SSD = 4
    PEER = 5
    OBJECT = 6
    NONE = 7

    __hash__ = int.__hash__  # Faster than Enum.__hash__; routing uses tiers as keys on its hot path.


class FinishReason(IntEnum):
    """Why a generation ended."""

    UNSPECIFIED = 0
    STOP = 1
    LENGTH = 2


class DeclineReason(IntEnum):
    """Why a worker declined an offer."""

    UNSPECIFIED = 0
    WRONG_EPOCH = 1  # The worker has restarted.
    MODEL_NOT_LOADED = 2
    CONTEXT_EXCEEDED = 3
    INSUFFICIENT_PAGES = 4
    QUEUE_FULL = 5
    QUEUE_LONGER = 6  # Its queue time is far above the router's prediction.
    DRAINING = 7
    DUPLICATE = 8  # It already knows this attempt of the request, or a later one.
    DEADLINE_PASSED = 9
    PREFIX_GONE = 10  # The cached prefix is no longer in the tier that the offer names.
    UNKNOWN_FIELD = 11  # The offer sets a field from a newer release.


class ResultStatus(IntEnum):
    """How an assignment ended."""

    UNSPECIFIED = 0
    COMPLETED = 1
    CANCELLED = 2
    FAILED = 3  # The router may retry on another worker.
    INVALID = 4  # The worker refuses the request. Only an attempt that continued an answer is retried elsewhere.
    PREEMPTED = 5
    FULL = 6  # The remote engine's server had no room for the request.
    SHUTTING_DOWN = 7  # That server is shutting down, and has aborted the request unstarted.


class StatusCode(IntEnum):
    """The gRPC status codes (google.rpc.Code) with which the router can fail a request."""

    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    OUT_OF_RANGE = 11
    INTERNAL = 13
    UNAVAILABLE = 14


class SamplingFeature(StrEnum):
    """A sampling feature that carries state from token to token, which an engine may resume imperfectly.

    Such an engine lists the feature for its model, and a request that uses the feature is then non-preemptible.
    """

    GRAMMAR = "grammar"
    PENALTIES = "penalties"  # Presence and frequency. The repetition penalty treats prompt and output alike.
    SEED = "seed"  # One that the client chose, and so expects to determine the answer.


@dataclass(frozen=True, slots=True)
class Sampling:
    """Sampling parameters. Zero disables a parameter. Ingress always sets `seed`, so a resume is reproducible."""

    temperature: float = 0.0
    top_p: float = 0.0
    top_k: int = 0
    min_p: float = 0.0
    repetition_penalty: float = 0.0
    presence_penalty: float = 0.0
    frequency_penalty: float = 0.0
    logit_bias: tuple[tuple[int, float], ...] = ()  # Pairs of a token id and its bias, ascending by token id.
    logprobs: int = 0  # Values per output token. 3 asks for the chosen token and the 2 most likely ones.
    grammar: str = ""  # A serialized llguidance grammar that the output must follow.
    seed: int = 0
    min_tokens: int = 0
    prompt_logprobs: int = 0  # Like `logprobs`, for each token of the prompt.
    suppress_tokens: tuple[int, ...] = ()  # Unlike a `logit_bias`, this is ignored by an engine that cannot apply it.
    has_client_seed: bool = False  # Whether the client chose `seed`, and the temperature is above 0.

    def with_suppression_as_bias(self, max_biased_tokens: float = math.inf) -> Sampling:
        """Return these parameters with `suppress_tokens` added to `logit_bias`, unless that would become too long.

        >>> sampling = Sampling(logit_bias=((7, 1.0),), suppress_tokens=(3,))
        >>> sampling.with_suppression_as_bias().logit_bias
        ((3, -100.0), (7, 1.0))
        >>> sampling.with_suppression_as_bias(max_biased_tokens=1).logit_bias
        ((7, 1.0),)
        """
        if not self.suppress_tokens:
            return self
        bias = dict(self.logit_bias) | dict.fromkeys(self.suppress_tokens, _SUPPRESSION_BIAS)
        if len(bias) > max_biased_tokens:
            return self
        return replace(self, logit_bias=tuple(sorted(bias.items())))


@dataclass(frozen=True, slots=True)
class TraceContext:
    """W3C trace context. `traceparent` is empty if the request is not traced."""

    traceparent: str = ""
    tracestate: str = ""


class TaskStep(IntEnum):
    """A request's place in an agent's task, which decides when a router sheds it (docs/routing.md, "Shedding")."""

    UNSPECIFIED = 0  # It is no step of a task.
    FIRST = 1
    LATER = 2

    @property
    def label(self) -> str:
        """The value in metrics and in the output of commands: `none`, `first` or `later`."""
        return "none" if self is TaskStep.UNSPECIFIED else self.name.lower()


@dataclass(frozen=True, slots=True)
class GenerationRequest:
    """A tokenized request for one completion.

    `tokens[:output_start]` is the prompt. When a stream is resumed on another worker, the tokens generated so far are
    appended to `tokens`, and `max_new_tokens` is reduced.

    Attributes:
        tenant_salt: The tenant's salt in hex. It is never logged. To name KV cache, use `prefix_salt`.
        choice_index: Which of the client's `n` completions this is.
        deadline_ms: The longest wait for the next token, which every token renews. The router replaces 0 with the
            RPC's deadline or its own default. In an offer it is the time that is left, and a worker declines 0.
        priority: Within a tenant, lower values go first, as in the HTTP API.
        preferred_worker: A worker that has just computed this input, for another choice or the previous slice. It gets
            the first offer.
        interrupted: The stream was preempted, or lost its worker or router. It goes before its tenant's other requests.
        tokenizer: The digest of the tokenizer that made `tokens`. Empty allows any.
        non_preemptible: The request uses a `SamplingFeature` that its engine resumes imperfectly.
        age_ms: Time since the ingress received the request, when this message was sent. A worker orders its queue by
            it, and can tell that the request is from before a purge.
        prefetch: The request only brings a stream's KV cache onto the worker that will take the stream over.
        weights_hash: In a resubmitted stream, the weights hash of the variant that generated its tokens.
        refused_by: The workers that have refused to continue this stream. Only routers set this.
        cache_salt: The digest of the client's `cache_salt`, or empty if it sent none.
        has_other_tenants: The ingress has keys for further tenants.
        memory_only: Its tokens and KV cache must reach no disk and no bucket.
    """

    request_id: str
    model: str
    tokens: TokenIds  # Any other sequence of ids is converted.
    output_start: int
    max_new_tokens: int
    tenant: str = "default"
    tenant_salt: str = field(default="", repr=False)
    sampling: Sampling = Sampling()
    stop_token_ids: tuple[int, ...] = ()
    choice_index: int = 0
    deadline_ms: int = 0
    priority: int = 0
    trace: TraceContext = TraceContext()
    preferred_worker: str = ""
    interrupted: bool = False
    tokenizer: str = ""
    non_preemptible: bool = False
    age_ms: int = 0
    prefetch: bool = False
    weights_hash: str = ""
    refused_by: tuple[str, ...] = ()
    cache_salt: str = field(default="", repr=False)
    task_step: TaskStep = TaskStep.UNSPECIFIED
    has_other_tenants: bool = False
    memory_only: bool = False

    def __post_init__(self) -> None:
        if type(self.tokens) is not TokenIds:
            object.__setattr__(self, "tokens", TokenIds(self.tokens))

    def suits_tokenizer(self, tokenizer: str) -> bool:
        """Return whether a worker whose tokenizer has this digest may run the request."""
        return self.tokenizer in ("", tokenizer)

    @property
    def needs_isolation(self) -> bool:
        """Whether the cluster may get other requests that must not share KV cache with this one."""
        return self.has_other_tenants or bool(self.cache_salt)

    @property
    def resumed(self) -> bool:
        """Whether the input ends with the output of earlier attempts."""
        return len(self.tokens) > self.output_start

    @property
    def is_background(self) -> bool:
        """Whether the request is background work, which yields to its tenant's other requests."""
        return self.priority > 0

    @property
    def client_is_waiting(self) -> bool:
        """Whether this resumes an interactive stream that has stalled in the middle of its answer."""
        return self.interrupted and not self.prefetch and not self.is_background

    def overtakes(self, prefill_tokens: int, step_tokens: int) -> bool:
        """Return whether an engine computes this request before other prompts, even those that it has begun.

        A restored stream has only a few tokens left to prefill, and would otherwise wait for seconds behind a long
        prompt. It overtakes if those `prefill_tokens` fit one step, so each such stream delays the others by no more.
        """
        return self.client_is_waiting and prefill_tokens <= step_tokens

    def initial_reserved_tokens(self, growth_tokens: int = GROWTH_TOKENS) -> int:
        """Return the number of output tokens for which a worker reserves KV cache when it accepts the request."""
        if self.prefetch:
            return growth_tokens  # Its worker must have capacity for the stream that follows.
        return min(self.max_new_tokens, growth_tokens)

    def predicted_tokens(self, generated: int = 0) -> int:
        """Return the output to expect after `generated` tokens, for predicting waits.

        `max_new_tokens` is a poor estimate, because it is often the whole rest of the context. So this counts at most
        to the end of the current quantum (`QUANTUM_TOKENS`), after which the request may be preempted. With a limit of
        8,000 and 1,100 tokens generated, the second quantum ends at 2,048, and the result is 2,048 - 1,100 = 948.
        """
        return min(self.max_new_tokens - generated, QUANTUM_TOKENS - generated % QUANTUM_TOKENS)

    @property
    def prefix_salt(self) -> str:
        """The salt of the request's hash chain, in hex. Only requests with the same one may share KV cache.

        Purges, budgets and the quarantine must use `tenant_salt` instead, because a client can vary this value at will.

        A `memory_only` request has a chain of its own. A chunk therefore belongs only to such requests or only to
        others, and no request or older worker can store it on behalf of another.

        Frozen (stored caches depend on it): the formula.
        """
        if self.memory_only:
            return blake2b(f"{self.tenant_salt} {self.cache_salt} memory only".encode(), digest_size=32).hexdigest()
        if not self.cache_salt:
            return self.tenant_salt
        return blake2b(f"{self.tenant_salt} {self.cache_salt}".encode(), digest_size=32).hexdigest()

    @property
    def tenant_tag(self) -> str:
        """Identifies the tenant in a worker's reports, which must not reveal its name."""
        return blake2b(f"{self.tenant_salt} {self.tenant}".encode(), digest_size=8).hexdigest()

    @property
    def scores_prompt(self) -> bool:
        """Whether this attempt reports prompt logprobs, for which it must compute every token."""
        return self.sampling.prompt_logprobs > 0 and not self.resumed

    @property
    def max_cached_tokens(self) -> int:
        """The longest prefix that can come from the cache. The last token must be run to obtain its logits."""
        return 0 if self.scores_prompt else len(self.tokens) - 1


@dataclass(frozen=True, slots=True, order=True)
class AssignmentId:
    """Identifies one attempt to run a request on a worker. Attempt numbers start at 1 and increase."""

    request_id: str
    attempt: int


@dataclass(frozen=True, slots=True)
class TierTokens:
    """Tokens restored from one tier and the bytes read for them."""

    tier: Tier
    tokens: int
    bytes: int = 0


@dataclass(frozen=True, slots=True)
class Usage:
    """Cumulative token counts, for one attempt in a `Delta` and for the whole request in a delivery.

    `prompt_tokens` is the original prompt length in every attempt. In the first attempt that delivers tokens, it equals
    `cached_tokens + computed_tokens`.
    """

    prompt_tokens: int = 0
    cached_tokens: int = 0  # Tokens whose KV cache was reused, from the device or from a lower tier.
    restored_tokens: int = 0  # The part of `cached_tokens` that came from a lower tier.
    computed_tokens: int = 0  # Tokens that were prefilled.
    generated_tokens: int = 0
    restored_by_tier: tuple[TierTokens, ...] = ()


NO_USAGE = Usage()


@dataclass(frozen=True, slots=True)
class Timings:
    """The worker's measurements of the phases of one attempt. A phase that did not occur is 0."""

    queue_ms: float = 0.0  # The wait for the restore to start, and then for a lane.
    restore_ms: float = 0.0  # From the start of the restore until the KV cache is on the device.
    prefill_ms: float = 0.0
    first_token_ms: float = 0.0  # From the end of the prefill to the first token.
    ttft_ms: float = 0.0  # From the acceptance of the offer to the first token.


NO_TIMINGS = Timings()


@dataclass(frozen=True, slots=True)
class TokenLogprobs:
    """Log probabilities of a sampled token and of its alternatives, most likely first."""

    logprob: float
    top_ids: tuple[int, ...] = ()
    top_logprobs: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class PromptLogprobs:
    """Log probabilities of every prompt token but the first. `top_*` are flattened `[tokens, alternatives]` arrays."""

    logprobs: tuple[float, ...] = ()
    top_ids: tuple[int, ...] = ()
    top_logprobs: tuple[float, ...] = ()


NO_PROMPT_LOGPROBS = PromptLogprobs()


@dataclass(frozen=True, slots=True)
class Candidate:
    """A routing option: a worker, the cached prefix it would start from, and the predicted costs.

    Loading overlaps with queueing, so the predicted time to first token is:

        ttft_ms = max(queue_ms, load_ms) + restore_ms + compute_tokens * prefill_ms_per_token + first_token_ms

    A stream that overtakes (`GenerationRequest.overtakes`) waits for at most half a step of `queue_ms`.
    """

    worker: str
    epoch: int
    fingerprint: str
    tier: Tier
    cached_tokens: int = 0
    cached_bytes: int = 0  # The bytes that a restore of the prefix must load.
    queue_ms: float = 0.0
    load_ms: float = 0.0  # To bring the chunks into host memory.
    restore_ms: float = 0.0  # To copy them from there to the device.
    compute_tokens: int = 0  # The tokens to prefill.
    prefill_ms_per_token: float = 0.0  # It already includes `correction`.
    first_token_ms: float = 0.0  # The first decode step.
    ttft_ms: float = 0.0
    correction: float = 1.0  # The factor by which the router has calibrated the worker's reported prefill rate.
    page_tokens: int = 0  # The worker's page size.
    free_pages: int = 0  # From the worker's last report, like `evictable_pages`.
    evictable_pages: int = 0
    needed_pages: int = 0  # The pages that the request needs on this worker.
    max_context: int = 0
    prefix_hash: str = ""  # The hash of the cached prefix's last chunk, or empty.
    decode_ms: float = 0.0  # The slower decoding beside the worker's other sequences.
    interference_ms: float = 0.0  # The charge for stalling them with this prefill and restore.
    copy_ms: float = 0.0  # The price of a prefix that another device has. Negative if later requests will repay it.

    @property
    def process(self) -> WorkerProcess:
        """The worker process that would run the request."""
        return WorkerProcess(self.worker, self.epoch)

    @property
    def score_ms(self) -> float:
        """The value by which candidates are ranked, lowest first."""
        return self.ttft_ms + self.decode_ms + self.interference_ms + self.copy_ms

    def suits_draining_worker(self, request: GenerationRequest) -> bool:
        """Return whether this resumes an interrupted stream, or continues a long conversation that the worker has."""
        if request.prefetch:
            return False
        is_cached_on_worker = self.tier < Tier.PEER and self.cached_tokens >= LONG_CONVERSATION_TOKENS
        return is_cached_on_worker or (request.resumed and request.interrupted)


@dataclass(frozen=True, slots=True)
class RankedCandidate:
    """A candidate with the additional data needed to build an offer.

    Attributes:
        chain: The chunks the worker would restore, starting with the first one that is not on its device.
        shared_tokens: The length of the prefix that the prompt shares with earlier requests, as in `Offer`.
    """

    candidate: Candidate
    chain: tuple[ChunkEntry, ...] = ()
    shared_tokens: int = 0


@dataclass(frozen=True, slots=True)
class Pruned:
    """The number of candidates that routing rejected for one reason, such as `context` or `draining`."""

    reason: str
    count: int


@dataclass(frozen=True, slots=True)
class TokenRun:
    """The tokens that follow an attempt's `Delta` on its route. A router forwards them to the ingress as they are.

    `index` is the position of the first token in the request's output, counted over all attempts.
    """

    index: int
    tokens: tuple[int, ...]
    logprobs: tuple[TokenLogprobs, ...] = ()


@dataclass(frozen=True, slots=True)
class UnknownMessage:
    """The raw bytes of a message type that this version does not know, such as one from a newer peer."""

    data: bytes


def pages_needed(tokens: int, new_tokens: int, page_tokens: int, resident_tokens: int) -> int:
    """Return the number of new pages that a request needs for its input and `new_tokens` of output.

    Full pages of the cached prefix (`resident_tokens`) are shared and cost nothing. Here 100 + 64 tokens need 11 pages
    of 16 tokens. The 40 resident tokens fill 2 of those, which leaves 9:

    >>> pages_needed(tokens=100, new_tokens=64, page_tokens=16, resident_tokens=40)
    9

    Raises:
        ValueError: If `page_tokens` is less than 1 or a token count is negative.
    """
    if page_tokens < 1 or min(tokens, new_tokens, resident_tokens) < 0:
        raise ValueError(f"page_tokens {page_tokens} must be at least 1 and token counts not negative")
    total = -(-(tokens + new_tokens) // page_tokens)  # Rounded up.
    # A partly filled last page is not subtracted, because it is copied before it is written.
    return max(0, total - resident_tokens // page_tokens)
