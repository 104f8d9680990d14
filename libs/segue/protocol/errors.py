"""Exceptions of the protocol and of the state machines that speak it.

`ControllerBugError` and `EncodingError` indicate a bug in this process. `WireError` indicates invalid bytes from a
peer. A valid message that is late or duplicated raises nothing: the machines ignore and count it (see `fences`).
"""

from __future__ import annotations


class ControllerBugError(AssertionError):
    """A local component produced an event that is impossible in the machine's current state."""

    def __init__(self, state: str, event: str, detail: str = "") -> None:
        super().__init__(f"{event} is impossible in {state}{': ' + detail if detail else ''}")
        self.state = state
        self.event = event


class EncodingError(ValueError):
    """A value does not fit its protobuf field. `field` is the path to the value, such as `Offer.epoch`."""

    def __init__(self, field: str, detail: str) -> None:
        super().__init__(f"{field} {detail}")
        self.field = field


class LocalOnlyError(EncodingError):
    """A process-local object, such as a timer, a handle or a tensor, was passed to the encoder."""

    def __init__(self, field: str, value: object) -> None:
        kind = f"{type(value).__module__}.{type(value).__qualname__}"
        super().__init__(
            field, f"holds a {kind}: only protocol values cross the wire; timers, handles and tensor bytes stay local"
        )


class WireError(ValueError):
    """A peer sent bytes that are not a valid message. `reason` is a short label for metrics."""

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(f"{reason}: {detail}" if detail else reason)
        self.reason = reason


class UnknownFieldError(WireError):
    """An offer or submission sets a field from a newer release. `request` is its value without that field."""

    def __init__(self, detail: str, request: object) -> None:
        super().__init__("unknown-field", detail)
        self.detail = detail
        self.request = request
