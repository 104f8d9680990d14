"""Combines consecutive token runs of one route, so that the queue to a slow consumer stays short."""

from __future__ import annotations

from segue.contracts.v1 import common_pb2, router_pb2
from segue.protocol.wire.codec import read_run


def merge_runs(first: bytes, second: bytes) -> bytes | None:
    """Merge two payloads of one route, on either tunnel. Return None unless they are consecutive token runs."""
    merged = read_run(first)
    later = read_run(second)
    if merged is None or later is None or not extend_run(merged, later):
        return None
    return router_pb2.AttachMessage(run=merged).SerializeToString()


def extend_run(into: common_pb2.TokenRun | router_pb2.TokensDelivery, later: common_pb2.TokenRun) -> bool:
    """Append the tokens of `later` to `into`, or return False and change nothing if the two cannot be joined."""
    are_consecutive = into.index + len(into.tokens) == later.index
    agree_on_logprobs = bool(into.logprobs) == bool(later.logprobs)
    if not (are_consecutive and agree_on_logprobs):
        return False
    into.tokens.extend(later.tokens)
    into.logprobs.extend(later.logprobs)
    return True
