"""Collects the worker's state for heartbeats, `Describe` calls and its catalog registration.

A heartbeat combines the state machine's load, the engine's costs, and the prefixes that are cached on the device, being
prefilled, or stored in RAM and on the SSD. Cached prefixes are reported as changes since the router's
`ResidencyCursor`. Those being prefilled are repeated in every heartbeat's `resident`, up to a limit.
"""

from __future__ import annotations

import ipaddress
import time
from dataclasses import dataclass
from typing import cast

from segue.contracts.v1 import registration_pb2, worker_pb2
from segue.models.bundle import Bundle
from segue.protocol.catalog_facts import Endpoint
from segue.protocol.common import Tier
from segue.protocol.wire.convert import to_proto
from segue.protocol.worker_messages import Gone, Heartbeat, Load, Pace
from segue.service.machine import node_id
from segue.service.version import BUILD
from segue_worker.controller.machine import WorkerMachine
from segue_worker.endpoint.pace import PaceMeter
from segue_worker.engines.base import Engine, EngineStats
from segue_worker.kv_transfer.base import JournalCursor, KVStorage

# With a snapshot of the advertised prefixes, this keeps a heartbeat well within a tunnel's frame of 4 MiB.
_MAX_INFLIGHT_PREFIXES = 4_096


@dataclass(frozen=True, slots=True)
class ResidencyCursor:
    """Marks which cached prefixes a router has been sent, so that its next heartbeat can carry only changes.

    Attributes:
        device_version: The version of the engine's advertised prefixes, or None if the router needs a snapshot.
        journal: The position in the log of changes to the RAM and SSD tiers, or None if the router needs a new listing.
        inflight_hashes: The prefixes that were last reported as being prefilled.
    """

    device_version: int | None = None
    journal: JournalCursor | None = None
    inflight_hashes: frozenset[str] = frozenset()


class Observer:
    """A read-only view of the state machine, the engine and storage.

    Attributes:
        address: The HOST:PORT advertised to routers. Empty until the gRPC server is bound.
    """

    def __init__(
        self,
        worker_id: str,
        zone: str,
        machine: WorkerMachine,
        engine: Engine,
        pace: PaceMeter,
        storage: KVStorage,
        bundle: Bundle | None,
        engine_timeout_s: float,
    ) -> None:
        self.worker_id = worker_id
        self.address = ""
        self.info = engine.describe()
        self._fingerprints = tuple(model.fingerprint for model in self.info.models.values())
        self._zone = zone
        self._node = node_id()
        self._bundle = bundle
        self._machine = machine
        self._engine = engine
        self._pace = pace
        self._storage = storage
        self._engine_timeout_ms = round(engine_timeout_s * 1_000)

    def endpoint(self) -> Endpoint:
        """Return this worker's entry for the catalog's endpoint map."""
        return Endpoint(
            self.worker_id,
            self._machine.epoch,
            self.address,
            self._zone,
            address_family(self.address),
            models=self._fingerprints,
            capacity_pages=self._engine.stats().largest_group.total,
            volume_id=self._storage.volume_id,
            peer_port=self._storage.peer_port,
            node=self._node,
            build=BUILD,
            bundle=self._bundle.digest if self._bundle else "",
            tokenizer=self._machine.tokenizer,
            aliases=self._bundle.aliases if self._bundle else (),
            non_preemptible_features=tuple(feature.value for feature in self.info.non_preemptible_features),
        )

    def load(self) -> Load:
        """Return the current queue time, assignment counts and page counts."""
        return self._load(self._engine.stats())

    def paces(self) -> tuple[Pace, Pace]:
        """Return the pace of the engine's decode steps, and that of its steps with a prefill."""
        now_ms = time.monotonic() * 1e3
        self._pace.observe(self._engine.take_steps(), (), now_ms)  # The steps of a long prefill may have no events.
        return self._pace.decode.pace(now_ms), self._pace.prefill.pace(now_ms)

    def _load(self, stats: EngineStats) -> Load:
        return self._machine.load(
            self._engine.queue_ms(), stats.largest_group, time.monotonic() * 1e3, stats.server_pages
        )

    def heartbeat(
        self, sequence: int, cursor: ResidencyCursor, *, next_page: bool = True, repeats: int = 0, routers: int = 0
    ) -> tuple[Heartbeat, ResidencyCursor]:
        """Build a heartbeat for one router.

        Args:
            sequence: The heartbeat's number.
            cursor: The prefixes that the router knows. The heartbeat has the changes since then.
            next_page: Whether to continue an unfinished listing of the RAM and SSD tiers.
            repeats: The number of earlier heartbeats, possibly lost, whose changes this one includes.
            routers: The number of routers that get heartbeats.

        Returns:
            The heartbeat, and the cursor to use once it has been sent.
        """
        device = self._engine.residency_since(cursor.device_version)
        tiers = self._storage.journal.report(cursor.journal, next_page=next_page)

        on_device = {prefix.hash for prefix in device.added}
        inflight = [prefix for prefix in self._engine.inflight_prefixes() if prefix.hash not in on_device]
        del inflight[_MAX_INFLIGHT_PREFIXES:]
        inflight_hashes = frozenset(prefix.hash for prefix in inflight)

        # The engine keeps no log of its in-flight prefixes, so the removed ones are found by comparison.
        gone = [Gone(digest, Tier.GPU) for digest in device.removed]
        if not device.snapshot:
            gone += [Gone(digest, Tier.INFLIGHT) for digest in sorted(cursor.inflight_hashes - inflight_hashes)]

        stats = self._engine.stats()
        standby_tokens = self._storage.standby.running_tokens()
        pace, prefill_pace = self.paces()
        heartbeat = Heartbeat(
            worker=self.worker_id,
            epoch=self._machine.epoch,
            sequence=sequence,
            repeats=repeats,
            routers=routers,
            draining=self._machine.draining,
            load=self._load(stats),
            lanes=self.info.lanes,
            page_tokens=self.info.page_size,
            max_context=self.info.model.max_context,
            models=tuple(model for model in self._fingerprints if model not in stats.missing_models),
            prefill=tuple(self._engine.prefill_costs()),
            decode=tuple(self._engine.decode_costs()),
            tiers=tuple(self._storage.tier_costs()),
            resident=(*device.added, *inflight),
            gone=tuple(gone),
            snapshot=device.snapshot,
            bytes_per_token=self.info.layout.bytes_per_token,
            max_num_batched_tokens=self.info.max_num_batched_tokens,
            tokenizer=self._machine.tokenizer,
            local_objects=tiers.local_objects,
            local_reset=tiers.reset,
            engine_timeout_ms=self._engine_timeout_ms,
            engine_silence_ms=stats.silence_ms,
            lacks_isolation=stats.lacks_isolation,
            server_offloads=stats.server_offloads,
            serves_memory_only=not self.info.may_write_to_disk,
            ranks=self.info.ranks,
            allows_overtaking=self.info.allows_overtaking,
            min_stored_tokens=self._storage.checkpointer.min_stored_tokens,
            standby_eligible_tokens=standby_tokens.eligible,
            standby_copied_tokens=standby_tokens.copied,
            pace=pace,
            prefill_pace=prefill_pace,
        )
        return heartbeat, ResidencyCursor(device.version, tiers.cursor, inflight_hashes)

    def describe(self) -> worker_pb2.DescribeResponse:
        """Build the response to `Worker.Describe`."""
        snapshot, _ = self.heartbeat(sequence=0, cursor=ResidencyCursor())
        disk = self._storage.disk_usage()
        response = worker_pb2.DescribeResponse(
            endpoint=cast(registration_pb2.Endpoint, to_proto(self.endpoint())),
            models=[cast(registration_pb2.Model, to_proto(model)) for model in self.info.models.values()],
            observation=cast(worker_pb2.Heartbeat, to_proto(snapshot)),
            pages={name: cast(worker_pb2.Pages, to_proto(pages)) for name, pages in self._engine.stats().pages.items()},
            disk_bytes=disk.used,
            disk_cap_bytes=disk.cap,
            checkpoints_pending=self._storage.checkpointer.pending,
        )
        for assignment in self._machine.assignments():
            response.assignments.add(request_id=assignment.request_id, attempt=assignment.attempt)
        return response


def address_family(address: str) -> str:
    """Return "ipv4" or "ipv6" for a HOST:PORT. Host names count as ipv4."""
    try:
        version = ipaddress.ip_address(address.rpartition(":")[0].strip("[]")).version
    except ValueError:
        return "ipv4"
    return f"ipv{version}"
