"""Combines consecutive token messages of one request, so that the queue to a slow consumer stays short.

Two messages merge only if the second starts at the token index where the first ends, and both or neither have logprobs.
Usage is cumulative, so the merged message takes it from the second. Only the first can have prompt logprobs.
"""

from __future__ import annotations

from dataclasses import replace

from google.protobuf.message import DecodeError

from segue.contracts.v1 import common_pb2, router_pb2, worker_pb2
from segue.controller.protocol import Delivery, TokensDelivery
from segue.controller.wire.codec import read_run


def merge_runs(first: bytes, second: bytes) -> bytes | None:
    """Merge two payloads of one route, on either tunnel. Return None unless they are consecutive token runs."""
    merged, later = read_run(first), read_run(second)
    if merged is None or later is None or not extend_run(merged, later):
        return None
    return router_pb2.AttachMessage(run=merged).SerializeToString()


def extend_run(into: common_pb2.TokenRun | router_pb2.TokensDelivery, later: common_pb2.TokenRun) -> bool:
    """Append `later` to `into` if it starts where `into` ends and both or neither have logprobs. Return whether so."""
    if into.index + len(into.tokens) != later.index or bool(into.logprobs) != bool(later.logprobs):
        return False
    into.tokens.extend(later.tokens)
    into.logprobs.extend(later.logprobs)
    return True


def merge_deltas(first: bytes, second: bytes) -> bytes | None:
    """Merge two encoded `TunnelMessage`s. Return None unless they are consecutive deltas of one assignment."""
    try:
        merged, later = worker_pb2.TunnelMessage.FromString(first), worker_pb2.TunnelMessage.FromString(second)
    except DecodeError:
        return None
    if merged.WhichOneof("message") != "delta" or later.WhichOneof("message") != "delta":
        return merge_runs(first, second)
    return merged.SerializeToString() if extend_delta(merged.delta, later.delta) else None


def extend_delta(into: worker_pb2.Delta, later: worker_pb2.Delta) -> bool:
    """Append `later` to `into` if it is the next delta of the same assignment, and return whether it was."""
    return (into.assignment, into.epoch) == (later.assignment, later.epoch) and _extend(into, later)


def merge_deliveries(first: bytes, second: bytes) -> bytes | None:
    """Merge two encoded `AttachMessage`s. Return None unless they are consecutive tokens of one request."""
    try:
        merged, later = router_pb2.AttachMessage.FromString(first), router_pb2.AttachMessage.FromString(second)
    except DecodeError:
        return None
    if merged.WhichOneof("message") != "delivery" or later.WhichOneof("message") != "delivery":
        return merge_runs(first, second)
    left, right = merged.delivery, later.delivery
    if left.WhichOneof("event") != "tokens" or right.WhichOneof("event") != "tokens":
        return None
    if left.request_id != right.request_id or not _extend(left.tokens, right.tokens):
        return None
    left.tokens.started.extend(right.tokens.started)
    left.tokens.lost_workers = right.tokens.lost_workers
    return merged.SerializeToString()


def merge_token_deliveries(first: Delivery, second: Delivery) -> TokensDelivery | None:
    """Merge two decoded deliveries of one request. Return None unless they are consecutive tokens."""
    if not (isinstance(first, TokensDelivery) and isinstance(second, TokensDelivery)):
        return None
    consecutive = first.index + len(first.tokens) == second.index and bool(first.logprobs) == bool(second.logprobs)
    if not consecutive:
        return None
    tokens, logprobs = first.tokens + second.tokens, first.logprobs + second.logprobs
    merged = replace(first, tokens=tokens, logprobs=logprobs, started=first.started + second.started)
    return replace(merged, usage=second.usage, lost_workers=second.lost_workers)


def _extend(
    into: worker_pb2.Delta | router_pb2.TokensDelivery, later: worker_pb2.Delta | router_pb2.TokensDelivery
) -> bool:
    if into.index + len(into.tokens) != later.index or bool(into.logprobs) != bool(later.logprobs):
        return False
    into.tokens.extend(later.tokens)
    into.logprobs.extend(later.logprobs)
    if later.HasField("usage"):
        into.usage.CopyFrom(later.usage)
    return True
