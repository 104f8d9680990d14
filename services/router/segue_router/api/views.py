"""Convert the router's state to the responses of the `Explain` and `ListWorkers` RPCs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from segue.continuation.chain import Node as ChainLink
from segue.contracts.v1 import common_pb2, registration_pb2, router_pb2, worker_pb2
from segue.protocol.catalog_facts import Endpoint
from segue.protocol.wire.convert import to_proto
from segue.service.version import BUILD
from segue_router.catalog.endpoint_map import EndpointMap
from segue_router.planner import Explanation
from segue_router.routing.discovery import WorkerRecord
from segue_router.routing.match import HashedPrompt
from segue_router.workers.monitor import WorkerMonitor


def explain_response(explanation: Explanation) -> router_pb2.ExplainResponse:
    """Describe a routing plan: its ranked candidates, rejection counts and the prompt's chunk hashes."""
    response = router_pb2.ExplainResponse(revision=explanation.revision)
    for option in explanation.plan.ranked:
        candidate = to_proto(option.candidate)
        assert isinstance(candidate, common_pb2.Candidate)
        response.ranked.append(candidate)
    for pruned in explanation.plan.pruned:
        response.pruned.add(reason=pruned.reason, count=pruned.count)
    for prompt in explanation.prompts:
        response.chains.append(_explained_chain(prompt))
    if explanation.plan.obstacle is not None:
        response.infeasible = explanation.plan.obstacle.detail
    return response


def _explained_chain(prompt: HashedPrompt) -> router_pb2.ExplainedChain:
    """List the prompt's full chunks and its tail (a final partial chunk), marking those in object storage.

    A model's sliding windows or recurrent state may be stored only at some boundaries. The chunks after the last such
    boundary cannot be restored, and so are not marked.

    Args:
        prompt: Its `chain` has the hashes of the prompt's own chunks and tail. Its `entries` are the catalog's entries
            for the leading chunks, and its `tail` is the entry of a stored tail that directly follows them.
    """
    chain = prompt.chain
    message = router_pb2.ExplainedChain(fingerprint=prompt.model.fingerprint, root=chain.base)

    # A chunk has receipts once its objects are uploaded.
    restorable_count = prompt.model.restorable(prompt.entries)
    restorable = prompt.entries[:restorable_count]
    durable = {entry.chunk.hash for entry in restorable if entry.chunk.receipts}
    for node in chain.chunks:
        message.nodes.append(_chain_node(node, durable=node.hash in durable))

    # A stored tail may be shorter than the prompt's own. It counts only if it follows the prompt's last full chunk.
    known_end = prompt.entries[-1].chunk.end if prompt.entries else 0
    stored_tail = prompt.tail
    if stored_tail is not None and known_end == chain.full_end:
        tail = stored_tail.chunk
        message.nodes.add(hash=tail.hash, start=tail.start, end=tail.end, durable=True, tail=True)
    elif chain.tail is not None:
        message.nodes.append(_chain_node(chain.tail, durable=False))
    return message


def _chain_node(node: ChainLink, *, durable: bool) -> router_pb2.ChainNode:
    return router_pb2.ChainNode(hash=node.hash, start=node.start, end=node.end, durable=durable, tail=node.is_tail)


def list_workers_response(
    monitor: WorkerMonitor, endpoint_map: EndpointMap, ingress_builds: Mapping[int, str]
) -> router_pb2.ListWorkersResponse:
    """Describe every worker that is registered in the catalog or still connected, sorted by worker id."""
    listed: Mapping[str, Endpoint] = {endpoint.worker: endpoint for endpoint in endpoint_map.endpoints}
    records = {record.worker: record for record in monitor.tracker.records()}
    response = router_pb2.ListWorkersResponse(
        revision=endpoint_map.revision, build=BUILD, ingress_builds=sorted(set(ingress_builds.values()))
    )
    for name in sorted(listed.keys() | records.keys()):
        response.workers.append(_worker_status(name, listed.get(name), records.get(name), monitor))
    with monitor.lost_at_ms.timer as now_ms:  # This keeps entries from expiring during the loop.
        for name, lost_at_ms in monitor.lost_at_ms.items():
            response.lost_ms_ago[name] = round(now_ms - lost_at_ms)
    return response


def _worker_status(
    name: str, endpoint: Endpoint | None, record: WorkerRecord | None, monitor: WorkerMonitor
) -> router_pb2.WorkerStatus:
    """Describe a worker from its entry in the catalog's endpoint map and this router's record of its heartbeats."""
    status = router_pb2.WorkerStatus(listed=endpoint is not None, suspended=name in monitor.fleet.suspensions.suspended)
    if endpoint is not None:
        message = to_proto(endpoint)
        assert isinstance(message, registration_pb2.Endpoint)
        status.endpoint.CopyFrom(message)
    if record is not None:
        status.tunnels = len(record.tunnels)
        status.resident = monitor.fleet.prefix_index.count(name)  # On its device.
        status.local_objects = monitor.fleet.tier_index.count(name)  # In its RAM or on its SSD.
        # `listening_ms` is the clock of heartbeat timeouts, which stops while this router is stalled.
        status.heartbeat_age_ms = max(0, round(monitor.listening_ms() - record.last_heartbeat_ms))
        if record.heartbeat is not None:
            # The lists of cached prefixes are long, and `resident` and `local_objects` above give their sizes.
            heartbeat = to_proto(replace(record.heartbeat, resident=(), gone=(), local_objects=()))
            assert isinstance(heartbeat, worker_pb2.Heartbeat)
            status.heartbeat.CopyFrom(heartbeat)
    return status
