"""The protocol version, which both ends check when a service connects to another (docs/operate.md, "Upgrades").

Every channel from `open_channel` names the version in its user agent. A server answers the calls in `_CONNECTING_CALLS`
with its own version in the initial metadata, and the caller checks that with `check_server`, so that both ends log
a mismatch. `checked_response` and `checked_stream` add that check to a unary and to a streaming call.

The user agent also names the process's build, which is only shown to operators.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from importlib import metadata
from typing import Any

import grpc
from cachetools import TTLCache

from segue.service.access import ALLOWED_ROLES, Role
from segue.service.errors import ServiceError
from segue.service.interceptors import Behavior, wrap_handler
from segue.service.logs import get_logger

PROTOCOL_VERSION = 4
"""Raise this when a release cannot work with the previous one. A new request field needs no new version, because a
router or worker that does not know the field refuses the request."""

BUILD = metadata.version("segue")
"""Segue's version. Unless an image is a release, `make images` adds its commit, as in 0.1.0+g7db3dccf0a."""

_BUILD_IN_USER_AGENT = re.compile(r"segue-build/([\w.+]{1,64})")
_KEY = "segue-protocol"
_USER_AGENT = re.compile(rf"{_KEY}/(\d{{1,9}})\b")
# The calls with which one service begins to use another. Only these are checked.
_CONNECTING_CALLS = frozenset(
    {
        "/segue.v1.Router/Attach",
        "/segue.v1.Worker/Attach",
        "/segue.v1.Worker/Generate",
        "/segue.v1.Catalog/Register",
        "/segue.v1.Catalog/KeepAlive",
        "/segue.v1.Catalog/WatchEndpoints",
        "/segue.v1.Catalog/ListModels",
    }
)

# A refused peer keeps redialing, so each kind of refusal is logged once a minute.
_recently_logged: TTLCache[tuple[str, str], bool] = TTLCache(maxsize=256, ttl=60.0)

log = get_logger(__name__)


class ProtocolVersionError(ServiceError):
    """The two ends of a connection have different protocol versions. An empty version means that none was sent."""

    code = grpc.StatusCode.UNIMPLEMENTED

    def __init__(self, client: str, server: str) -> None:
        super().__init__(
            f"the client has protocol version {client or 'none'}, but the server has {server or 'none'}",
            remedy='upgrade the older of the two (docs/operate.md, "Upgrades")',
            values={"client": client, "server": server},
        )


def user_agent() -> str:
    """Return the text by which a channel names this process's version and build."""
    return f"{_KEY}/{PROTOCOL_VERSION} segue-build/{BUILD}"


def client_build(context: Any) -> str:
    """Return the build of a call's client, or an empty string if it names none."""
    match = _BUILD_IN_USER_AGENT.search(_client_user_agent(context))
    return match[1] if match else ""


def _client_user_agent(context: Any) -> str:
    return str(dict(context.invocation_metadata() or ()).get("user-agent", ""))


class VersionInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[misc, type-arg, unused-ignore]
    """Refuses clients of another version. A client without a version, such as grpcurl, may make an operator's calls."""

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: grpc.HandlerCallDetails
    ) -> Any:
        handler = await continuation(handler_call_details)
        method = str(handler_call_details.method)
        if handler is None or method not in _CONNECTING_CALLS:
            return handler
        return wrap_handler(handler, lambda behavior: _guard(behavior, method))


def _guard(behavior: Behavior, method: str) -> Behavior:
    """Put the check in front of a servicer's method, which either yields its responses or returns one."""

    async def generator(request: Any, context: Any) -> AsyncIterator[Any]:
        await _check_client(method, context)
        async with aclosing(behavior(request, context)) as responses:
            async for response in responses:
                yield response

    async def coroutine(request: Any, context: Any) -> Any:
        await _check_client(method, context)
        return await behavior(request, context)

    return generator if inspect.isasyncgenfunction(behavior) else coroutine


async def _check_client(method: str, context: Any) -> None:
    match = _USER_AGENT.search(_client_user_agent(context))
    version = match[1] if match else ""
    own = str(PROTOCOL_VERSION)
    await context.send_initial_metadata(((_KEY, own),))  # A refused client logs the mismatch too.
    is_operators_tool = not version and Role.OPERATOR in ALLOWED_ROLES[method]
    if version != own and not is_operators_tool:
        error = ProtocolVersionError(client=version, server=own)
        _log_refusal(method, error, client=context.peer(), method=method.removeprefix("/"))
        raise error


async def check_server(call: Any, server: str) -> None:
    """Check the version of the server that has answered `call` or refused it. `server` names it in the log.

    Raises:
        grpc.aio.AioRpcError: If the version differs. This is the error that a server sends for the same reason.
    """
    version = str(dict(tuple(await call.initial_metadata())).get(_KEY, ""))
    own = str(PROTOCOL_VERSION)
    if version != own:
        call.cancel()
        error = ProtocolVersionError(client=own, server=version)
        _log_refusal(server, error, server=server)
        raise grpc.aio.AioRpcError(error.code, grpc.aio.Metadata(), grpc.aio.Metadata(), str(error), None)


async def checked_response(call: Any, server: str) -> Any:
    """Return the response of a unary call, after `check_server`."""
    try:
        response = await call
    except grpc.aio.AioRpcError as error:
        if error.code() is ProtocolVersionError.code:  # If the version is the reason, log the mismatch here too.
            await check_server(call, server)
        raise
    await check_server(call, server)
    return response


async def checked_stream(call: Any, server: str) -> AsyncIterator[Any]:
    """Yield the responses of a streaming call, after `check_server`."""
    checked = False
    async for response in call:
        if not checked:
            await check_server(call, server)
            checked = True
        yield response


def _log_refusal(subject: str, error: ProtocolVersionError, **fields: Any) -> None:
    if (subject, error.message) not in _recently_logged:
        _recently_logged[subject, error.message] = True
        log.error("peer refused", reason=str(error), **fields)
