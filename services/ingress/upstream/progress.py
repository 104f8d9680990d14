"""Track the tokens that a request has received, so that it can resume on another router. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence

from libs.contracts.segue.v1.common_pb2 import FinishReason, GenerationRequest, Usage
from libs.contracts.segue.v1.router_pb2 import AttemptReport, GenerateRequest, TokensDelivery


class DeliveryGapError(Exception):
    """A router skipped token indices, so the rest of its stream cannot be used."""


class Progress:
    """The state of one request across router failovers.

    Attributes:
        request: The original request, which is never modified.
        delivered: The generated tokens received so far.
        attempts: The runs on workers that delivered them, numbered across all routers.
        usage: The latest usage from the router that delivered the first token.
        duplicate_tokens: The number of tokens dropped because they had already been received.
    """

    def __init__(self, request: GenerationRequest) -> None:
        self.request = request
        self.delivered: list[int] = []
        self.attempts: list[AttemptReport] = []
        self.usage: Usage | None = None
        self.duplicate_tokens = 0
        self._attempts_at_lost_routers = 0
        self._usage_is_final = False
        self._fingerprint = ""

    @property
    def finish_reason(self) -> FinishReason | None:
        """The finish reason that the delivered tokens imply, or None if more tokens are expected."""
        if self.delivered and self.delivered[-1] in self.request.stop_token_ids:
            return FinishReason.FINISH_REASON_STOP
        if len(self.delivered) >= self.request.max_new_tokens:
            return FinishReason.FINISH_REASON_LENGTH
        return None

    def submission(self, remaining_ms: int) -> GenerateRequest:
        """Build the message that starts or resumes the request on a router.

        Delivered tokens are appended to the input. `output_start` stays the same, so sampling, penalties and token
        indices continue unchanged. The fingerprint pins the request to the model variant that started it.
        """
        request = GenerationRequest()
        request.CopyFrom(self.request)
        request.tokens.extend(self.delivered)
        request.max_new_tokens -= len(self.delivered)
        request.deadline_ms = max(1, remaining_ms)  # Zero would select the router's default deadline.
        return GenerateRequest(request=request, delivered=len(self.delivered), fingerprint=self._fingerprint)

    def add_delivery(self, delivery: TokensDelivery) -> Sequence[int]:
        """Record a batch of tokens and return those that were not received before.

        Raises:
            DeliveryGapError: If the batch starts after the next expected index.
        """
        overlap = len(self.delivered) - delivery.index
        if overlap < 0:
            raise DeliveryGapError(f"expected token index {len(self.delivered)}, received {delivery.index}")
        new_tokens = list(delivery.tokens)[overlap:]
        self.duplicate_tokens += len(delivery.tokens) - len(new_tokens)
        if delivery.HasField("usage"):
            self.update_usage(delivery.usage)
        self.delivered += new_tokens
        if new_tokens:
            self._fingerprint = delivery.fingerprint
            for report in delivery.started:
                renumbered = AttemptReport()
                renumbered.CopyFrom(report)
                renumbered.attempt += self._attempts_at_lost_routers
                self.attempts.append(renumbered)
        return new_tokens

    def update_usage(self, usage: Usage) -> None:
        """Record a router's usage, unless it describes a resumed input rather than the client's prompt."""
        if not self._usage_is_final:
            self.usage = usage

    def router_lost(self) -> None:
        """Prepare for deliveries from the next router, which numbers its attempts from 1 again."""
        self._usage_is_final = bool(self.delivered)
        if self.attempts:
            self._attempts_at_lost_routers = self.attempts[-1].attempt
