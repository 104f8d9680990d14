"""Runs Segue's real routing code in trace replay, by translating simulated state into heartbeats and catalog entries.

Each full block of a prompt becomes one chunk, with the block id as its hash. As in production, heartbeats carry the
contents of device pages, RAM and SSDs, and catalog entries carry those of the object store. Both arrive late.
The device's prefixes pass through `AdvertisedPrefixes`. A trace has no positions inside blocks, so all are chunk ends.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from benchmarks.support.traces.cache import ClusterStorage
from benchmarks.support.traces.costs import Costs, TierSet, Transfer
from benchmarks.support.traces.policies.base import Policy, WorkerReport
from benchmarks.support.traces.trace_file import BLOCK_TOKENS, TraceRequest
from benchmarks.support.traces.worker import Job
from segue.continuation import chain as chains
from segue.continuation.chunking import Chunking
from segue.protocol.catalog_facts import Chunk, ChunkEntry, LayerGroup, Model, Receipt
from segue.protocol.messages import (
    AssignmentId,
    Candidate,
    DecodeCost,
    GenerationRequest,
    Gone,
    Heartbeat,
    HeldObjects,
    Load,
    PrefillCost,
    Resident,
    Tier,
    TierCost,
    Timings,
)
from segue.token_ids import TOKEN_BYTES, TokenIds
from segue_router.routing.config import RoutingConfig
from segue_router.routing.discovery import HeartbeatAccepted
from segue_router.routing.feedback import AttemptMeasured, LoadAssumed, LoadReleased, OfferAccepted
from segue_router.routing.fleet import Fleet
from segue_router.routing.match import HashedPrompt
from segue_router.routing.plan import Plan
from segue_router.routing.steps import LookUp, plan_steps
from segue_worker.paging.advertised import AdvertisedPrefixes, ResidencyUpdate

_ROOT_HASH = "f" * 64
_GROUP = LayerGroup("full", layers=(0,), window=0, kv_heads=1, head_dim=1, dtype="float32")
_BYTES_PER_TOKEN = 8  # One float32 key and one value.
_MODEL = Model("1" * 64, (_GROUP,), BLOCK_TOKENS)
_CHUNKING = Chunking(BLOCK_TOKENS, tail_tokens=BLOCK_TOKENS)
_RECEIPT = Receipt(_GROUP.name, bucket="", key="", size=0, content_id="")
_ANY_LENGTH = 1 << 30


class SeguePolicy(Policy):
    """Sends each request to the best candidate of `plan_steps`."""

    def __init__(self, workers: int, seed: int, costs: Costs, tiers: TierSet, storage: ClusterStorage) -> None:
        self._fleet = Fleet(RoutingConfig(settle_ms=costs.report_delay_ms))
        self._seed = seed
        self._costs = costs
        self._storage = storage
        self._worker_ids = [f"w{worker:04}" for worker in range(workers)]
        self._advertised = [AdvertisedPrefixes(BLOCK_TOKENS) for _ in range(workers)]
        self._versions = [0] * workers
        self._running: dict[int, tuple[AssignmentId, Candidate]] = {}
        self._transfers = {
            Tier.GPU: Transfer(costs.restore_ms_per_token, 0.0),
            Tier.RAM: costs.ram,
            Tier.SSD: costs.ssd,
        }
        if tiers.has_peers:
            self._transfers[Tier.PEER] = costs.ssd + costs.peer  # Most peer reads hit the peer's larger tier.
        if tiers.has_object_store:
            self._transfers[Tier.OBJECT] = costs.object_store
        for worker in range(workers):
            self.on_report(WorkerReport(worker), 0.0)

    def choose(self, index: int, request: TraceRequest, now_ms: float) -> int:
        # Routing needs only the number of tokens, because the hashes come from the trace.
        tokens = TokenIds.from_bytes(bytes(request.input_tokens * TOKEN_BYTES))
        generation = GenerationRequest(self._request_id(index), "m", tokens, len(tokens), max(1, request.output_tokens))
        chain = chains.Chain(_ROOT_HASH, 0, tuple(_chunks(request)), chunking=_CHUNKING)
        steps = plan_steps(generation, [HashedPrompt(_MODEL, chain)], self._fleet, lambda: now_ms)

        # The planner yields its questions for the catalog, which are answered in place, and finally the plan.
        step = next(steps)
        while not isinstance(step, Plan):
            entries = tuple(self._catalog_entries(request, chain, now_ms))
            if isinstance(step, LookUp):
                step.prompts = [HashedPrompt(_MODEL, chain, entries)]
            else:
                step.answer = len(entries) * BLOCK_TOKENS > step.tokens
            step = next(steps)

        assignment = AssignmentId(generation.request_id, 1)
        best = step.ranked[0].candidate
        self._fleet.account(LoadAssumed(assignment, best, step.prompt), now_ms)
        self._fleet.account(OfferAccepted(assignment), now_ms + 2 * self._costs.network_ms)
        self._running[index] = (assignment, best)
        return self._worker_ids.index(best.worker)

    def on_report(self, report: WorkerReport, now_ms: float) -> None:
        heartbeat = self.heartbeat(report)
        self._fleet.observe(HeartbeatAccepted(heartbeat, reset=heartbeat.snapshot, apply_resident=True), now_ms)

    def on_finished(self, worker: int, job: Job, now_ms: float) -> None:
        assignment, candidate = self._running.pop(job.index)
        copy_ms = job.restored_tokens * self._costs.restore_ms_per_token
        timings = Timings(
            queue_ms=max(0.0, job.started_ms - (job.loaded_ms if job.restored_tokens else job.arrived_ms)),
            restore_ms=job.load_ms + copy_ms if job.restored_tokens else 0.0,
            prefill_ms=job.prefilled_ms - job.started_ms - copy_ms,
            first_token_ms=job.first_token_ms - job.prefilled_ms,
            ttft_ms=job.first_token_ms - job.arrived_ms,
        )
        self._fleet.account(AttemptMeasured(assignment, candidate, timings), now_ms)
        self._fleet.account(LoadReleased(assignment), now_ms)

    def heartbeat(self, report: WorkerReport) -> Heartbeat:
        """Translate a simulated worker's report into the next heartbeat that a real worker would send."""
        costs = self._costs
        errors = report.errors
        model = _MODEL.fingerprint
        # The index uses a prefix's length only to recognize partial chunks, so any whole number of chunks will do.
        resident = [
            Resident(_hash(block), BLOCK_TOKENS, Tier.INFLIGHT, model, max(0.0, ready_in_ms - costs.report_delay_ms))
            for block, ready_in_ms in report.inflight
        ]
        # A block can be computed and evicted between two reports.
        gone = [Gone(_hash(block), Tier.INFLIGHT) for block in (*report.device.added, *report.device.evicted)]
        device = self._advertise(report)
        resident += device.added
        gone += [Gone(prefix_hash, Tier.GPU) for prefix_hash in device.removed]
        held = tuple(
            HeldObjects(tier, _GROUP.name, tuple(changes.added), tuple(changes.evicted))
            for tier, changes in ((Tier.RAM, report.ram), (Tier.SSD, report.ssd))
        )
        return Heartbeat(
            worker=self._worker_ids[report.worker],
            epoch=1,
            sequence=1,
            load=Load(report.queue_ms * errors.queue, report.active),
            lanes=costs.lanes,
            models=(model,),
            prefill=(PrefillCost(_ANY_LENGTH, costs.prefill_ms_per_token * errors.prefill),),
            decode=(DecodeCost(costs.lanes, costs.decode_step_ms * errors.decode),),
            tiers=tuple(
                TierCost(tier, cost.latency_ms * errors.restore, _BYTES_PER_TOKEN / cost.per_token_ms / errors.restore)
                for tier, cost in self._transfers.items()
            ),
            resident=tuple(resident),
            gone=tuple(gone),
            snapshot=device.snapshot,
            held=held,
            bytes_per_token=_BYTES_PER_TOKEN,
            max_num_batched_tokens=costs.max_num_batched_tokens,
        )

    def _advertise(self, report: WorkerReport) -> ResidencyUpdate:
        advertised = self._advertised[report.worker]
        for block in report.device.evicted:
            advertised.discard(_hash(block))
        for block in report.device.added:
            advertised.add(_hash(block), BLOCK_TOKENS, _MODEL.fingerprint)
        update = advertised.changes_since(self._versions[report.worker])
        self._versions[report.worker] = update.version
        return update

    def _request_id(self, index: int) -> str:
        return f"{self._seed}-{index}"

    def _catalog_entries(self, request: TraceRequest, chain: chains.Chain, now_ms: float) -> Iterator[ChunkEntry]:
        for block, chunk in zip(request.blocks, chain.chunks, strict=False):
            if self._storage.uploaded_ms.get(block, math.inf) + self._costs.report_delay_ms > now_ms:
                return
            yield ChunkEntry(Chunk(chunk.hash, chunk.parent, chunk.start, chunk.end, receipts=(_RECEIPT,)))


def _chunks(request: TraceRequest) -> Iterator[chains.Node]:
    """Yield the full chunks before the prompt's last token, which are all that a real chain has."""
    parent = _ROOT_HASH
    for position, block in enumerate(request.blocks[: (request.input_tokens - 1) // BLOCK_TOKENS]):
        chunk = chains.Node(_hash(block), parent, position * BLOCK_TOKENS, (position + 1) * BLOCK_TOKENS)
        yield chunk
        parent = chunk.hash


def _hash(block: int) -> str:
    """Return a hash whose `short_hash` is the block id."""
    return f"{block:014x}".ljust(64, "0")
