"""Authorize each call by the role in the client's certificate, which the TLS handshake has already verified.

The rules are in `segue.service.access`.
"""

from __future__ import annotations

import copy
import inspect
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

import grpc
from google.protobuf.message import Message

from segue.counters import counter
from segue.service.access import ALLOWED_ROLES, HIDDEN_FROM_VIEWERS, WITHHELD, Role
from segue.service.errors import ServiceError
from segue.service.interceptors import Behavior, wrap_handler
from segue.service.logs import get_logger

log = get_logger(__name__)


class AccessDeniedError(ServiceError):
    """The caller's role may not call the method."""

    code = grpc.StatusCode.PERMISSION_DENIED


@dataclass
class AccessCounters:
    """Exported as `segue_<service>_rpc_*`, by method and role."""

    denied: int = counter("Calls refused because of the role in the client's certificate")


class AccessInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[misc, type-arg, unused-ignore]
    """Applies `ALLOWED_ROLES` and `HIDDEN_FROM_VIEWERS` to every method of a server."""

    def __init__(self) -> None:
        self.counters: defaultdict[tuple[str, str], AccessCounters] = defaultdict(AccessCounters)

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: grpc.HandlerCallDetails
    ) -> Any:
        handler = await continuation(handler_call_details)
        if handler is None:  # Nothing runs. grpcurl needs this UNIMPLEMENTED to find the version of reflection.
            return None
        return wrap_handler(handler, lambda behavior: self._guard(behavior, str(handler_call_details.method)))

    def _guard(self, behavior: Behavior, method: str) -> Behavior:
        """Wrap a servicer's method, which either yields its responses or returns one."""

        async def generator(request: Any, context: Any) -> AsyncIterator[Any]:
            role = self._authorize_call(method, context)
            async with aclosing(behavior(request, context)) as responses:
                async for response in responses:
                    yield _visible_part(response, role)

        async def coroutine(request: Any, context: Any) -> Any:
            role = self._authorize_call(method, context)
            return _visible_part(await behavior(request, context), role)

        return generator if inspect.isasyncgenfunction(behavior) else coroutine

    def _authorize_call(self, method: str, context: Any) -> Role:
        name = b",".join(context.auth_context().get("x509_common_name", ())).decode(errors="replace")
        return self.authorize(method.removeprefix("/"), ALLOWED_ROLES.get(method, set()), name, context.peer())

    def authorize(self, method: str, allowed: Collection[Role], name: str, peer: str) -> Role:
        """Return the role of a caller at the address `peer`, whose certificate has the Common Name `name`.

        Raises:
            AccessDeniedError: If the role is not allowed. The refusal is logged and counted under `method`.
        """
        if name in allowed:
            return Role(name)
        role = name if name in set(Role) else "unknown"  # Label values must be bounded.
        self.counters[method, role].denied += 1
        log.warning("call denied", method=method, role=role, common_name=repr(name), peer=peer)
        remedy = f"use one for {' or '.join(sorted(allowed))}" if allowed else "list it in libs/segue/service/access.py"
        raise AccessDeniedError(f"a certificate for {name!r} may not call {method}", remedy=remedy)


def _visible_part(response: Any, role: Role) -> Any:
    if role is Role.VIEWER and isinstance(response, Message):
        response = copy.deepcopy(response)  # The handler may share the message with other callers.
        _clear_hidden_fields(response)
    return response


def _clear_hidden_fields(message: Message) -> None:
    """Clear the hidden fields in place, at any depth. A hidden string becomes `WITHHELD`."""
    for field, value in message.ListFields():
        if field.full_name in HIDDEN_FROM_VIEWERS:
            message.ClearField(field.name)
            if isinstance(value, str):
                setattr(message, field.name, WITHHELD)
        elif isinstance(value, Message):
            _clear_hidden_fields(value)
        elif field.message_type is not None:  # A map, or a list of messages.
            items = value.values() if field.message_type.GetOptions().map_entry else value
            for item in items:
                if isinstance(item, Message):
                    _clear_hidden_fields(item)
