"""Submit requests to the router's state machine and return each delivery to the right requester.

A delivery is an attempt's first tokens or the request's final outcome. Each submission gets an *submission_id*, a number that
is never reused and that the machine repeats in every delivery. A late delivery therefore cannot reach a newer
submission with the same request id.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import count
from typing import Protocol

from segue.continuation import tenancy
from segue.protocol.messages import (
    CancelledDelivery,
    CompletedDelivery,
    Delivery,
    ErrorDelivery,
    StatusCode,
    Submission,
    TokensDelivery,
)
from segue.service.logs import get_logger
from segue_router.controller.effects import Deliver
from segue_router.controller.events import RequestCancelled, RouterEvent, Submitted
from segue_router.metrics import RouterMetrics
from segue_router.tracing import RequestSpans

DEFAULT_TENANT_SALT = "00" * 32
"""The salt of requests that name none, such as an operator's `Generate` call."""

_SALT_PATTERN = re.compile(r"[0-9a-f]{64}")

log = get_logger(__name__)


class DeliverySink(Protocol):
    """The destination of one request's deliveries: a route on an ingress tunnel, or a `Generate` call."""

    def deliver(self, delivery: Delivery) -> None:
        """Accept a delivery without blocking or raising. Discard it if the requester has disconnected."""
        ...

    def forward(self, run: bytes, /) -> None:
        """Accept an encoded `TokenRun` that continues the latest `TokensDelivery`, likewise."""
        ...


@dataclass(frozen=True, slots=True)
class _Requester:
    sink: DeliverySink
    request_id: str
    tenant: str
    salt: str
    tunnel_id: int  # 0 for a `Generate` call


class ActiveRequests:
    """The submitted requests that have not finished yet. `weights_hash_of` returns a fingerprint's `Model.weights_hash`."""

    def __init__(
        self,
        feed: Callable[[RouterEvent], None],
        spans: RequestSpans,
        metrics: RouterMetrics,
        weights_hash_of: Callable[[str], str],
    ) -> None:
        self._feed = feed
        self._spans = spans
        self._metrics = metrics
        self._weights_hash_of = weights_hash_of
        self._requesters: dict[int, _Requester] = {}
        self._submission_by_request_id: dict[str, int] = {}
        self._submission_ids = count(1)
        self._idle = asyncio.Event()
        self._idle.set()

    def __len__(self) -> int:
        return len(self._requesters)

    async def wait_idle(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for all requests to finish, and return whether they did."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._idle.wait()
        except TimeoutError:
            return False
        return True

    def submit(self, submission: Submission, sink: DeliverySink, tunnel_id: int = 0) -> int:
        """Submit a request and return its submission_id. The sink may receive deliveries before this returns.

        If the same tenant submits an active request id on another tunnel, the ingress has failed over before the router
        noticed the broken connection, so the old submission is cancelled. The machine rejects any other duplicate id.
        """
        request = submission.request
        submission_id = next(self._submission_ids)
        if not request.tenant_salt:
            submission = replace(submission, request=replace(request, tenant_salt=DEFAULT_TENANT_SALT))
        previous = self._requesters.get(self._submission_by_request_id.get(request.request_id, 0))
        if previous is not None and tunnel_id not in (0, previous.tunnel_id) and previous.tenant == request.tenant:
            self.cancel(self._submission_by_request_id[request.request_id])
        self._requesters[submission_id] = _Requester(
            sink, request.request_id, request.tenant, submission.request.tenant_salt, tunnel_id
        )
        self._submission_by_request_id.setdefault(request.request_id, submission_id)
        self._idle.clear()
        self._spans.start_request(submission_id, request, submission.delivered)
        if not _SALT_PATTERN.fullmatch(submission.request.tenant_salt):
            message = f"request {request.request_id}: tenant_salt must be empty or 64 lowercase hex digits"
            self.deliver(Deliver(submission_id, ErrorDelivery(request.request_id, StatusCode.INVALID_ARGUMENT, message)))
            return submission_id
        self._feed(Submitted(submission, submission_id))
        return submission_id

    def cancel(self, submission_id: int) -> None:
        """Cancel a submission. This does nothing if it has already finished."""
        requester = self._requesters.get(submission_id)
        if requester is not None:
            self._feed(RequestCancelled(requester.request_id, submission_id))

    def cancel_attached(self) -> None:
        """Cancel every submission that arrived on a tunnel."""
        for submission_id, requester in tuple(self._requesters.items()):
            if requester.tunnel_id:
                self.cancel(submission_id)

    def sink(self, submission_id: int) -> DeliverySink:
        """Return the sink of a submission that has not finished."""
        return self._requesters[submission_id].sink

    def tenant_salt(self, request_id: str) -> str:
        """Return the salt of the active request with this id, or an empty string if there is none."""
        requester = self._requesters.get(self._submission_by_request_id.get(request_id, 0))
        return requester.salt if requester else ""

    def deliver(self, effect: Deliver) -> None:
        """Pass a delivery to its sink, and remove the request if the delivery is final."""
        delivery = effect.delivery
        if isinstance(delivery, TokensDelivery):
            requester = self._requesters.get(effect.submission_id)
            if requester is not None:
                # The router that resumes the stream may not know this fingerprint.
                requester.sink.deliver(replace(delivery, weights_hash=self._weights_hash_of(delivery.fingerprint)))
            return
        requester = self._requesters.pop(effect.submission_id, None)
        self._spans.finish_request(effect.submission_id, delivery)
        self._metrics.record_request(_outcome_label(delivery))
        if requester is not None:
            quarantined = isinstance(delivery, ErrorDelivery) and delivery.code is StatusCode.FAILED_PRECONDITION
            if quarantined and delivery.served.attempts:  # Resends that never ran would flood the log.
                owner = tenancy.owner(requester.salt)
                log.warning("request may have crashed workers", owner=owner, request_id=requester.request_id)
            if self._submission_by_request_id.get(requester.request_id) == effect.submission_id:
                del self._submission_by_request_id[requester.request_id]
            requester.sink.deliver(delivery)
        if not self._requesters:
            self._idle.set()


def _outcome_label(delivery: CompletedDelivery | ErrorDelivery | CancelledDelivery) -> str:
    """Return `completed`, `cancelled` or the error's status code in lower case."""
    if isinstance(delivery, ErrorDelivery):
        return delivery.code.name.lower()
    return "completed" if isinstance(delivery, CompletedDelivery) else "cancelled"
