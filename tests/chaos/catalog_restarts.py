"""Restart the catalogs in turn, while clients store and continue responses. The clients never retry a request.

Each ingress has a foreground and a background client. A conversation has two turns, of which the second continues the
first. Its second response is then deleted, and its first is read again after the last restart.
"""

from __future__ import annotations

import asyncio
import itertools
import signal
from dataclasses import dataclass

import httpx2

from segue_cli.embedded.polling import poll
from tests.chaos.background import HEADERS, Json
from tests.chaos.cluster import ChaosCluster, Replica

_TIMEOUT_S = 150.0
_POLL_INTERVAL_S = 0.1
_OUTPUT_TOKENS = 4


@dataclass
class Conversation:
    """Two turns, as their client saw them.

    Attributes:
        first_id: The id of the first response, once it is stored.
        loss: The first thing that went wrong, or an empty string.
    """

    background: bool
    first_id: str = ""
    loss: str = ""


class _LossError(Exception):
    """A request failed, or a response is missing."""


class _Client:
    """Holds one conversation after another with one ingress."""

    def __init__(self, cluster: ChaosCluster, ingress: Replica, *, background: bool) -> None:
        self.conversations: list[Conversation] = []
        self._cluster = cluster
        self._url = f"http://{ingress.address.target}/v1/responses"
        self._background = background

    async def wait_until_served(self) -> None:
        """Wait until the cluster is over any earlier fault, which may break a conversation."""
        async for _ in poll(f"{self._url} stores responses", _TIMEOUT_S):
            if not (await self._converse()).loss:
                return

    async def run(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            self.conversations.append(await self._converse())
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def read_again(self) -> None:
        for conversation in self.conversations:
            if not conversation.loss:
                try:
                    _check_final(await self._request("GET", f"/{conversation.first_id}"))
                except _LossError as error:
                    conversation.loss = f"after the restarts, {error}"

    async def _converse(self) -> Conversation:
        conversation = Conversation(self._background)
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                conversation.first_id = await self._take_turn()
                second_id = await self._take_turn(previous_response_id=conversation.first_id)
                items = (await self._request("GET", f"/{second_id}/input_items"))["data"]
                if sum(item.get("role") == "user" for item in items) != 2:
                    raise _LossError(f"{second_id} does not continue {conversation.first_id}: {items}")
                await self._request("DELETE", f"/{second_id}")
        except _LossError as error:
            conversation.loss = str(error)
        except TimeoutError:
            conversation.loss = f"it did not end within {_TIMEOUT_S:g} s"
        return conversation

    async def _take_turn(self, **fields: str) -> str:
        """Return the id of a new response, once it has ended."""
        body = {
            "model": self._cluster.model,
            "input": "Hello",
            "max_output_tokens": _OUTPUT_TOKENS,
            "ignore_eos": True,
            "store": True,
            "background": self._background,
            **fields,
        }
        response = await self._request("POST", "", body)
        while response["status"] in ("queued", "in_progress"):
            await asyncio.sleep(_POLL_INTERVAL_S)
            response = await self._request("GET", f"/{response['id']}")
        _check_final(response)
        return response["id"]

    async def _request(self, method: str, path: str, body: Json | None = None) -> Json:
        request = f"{method} /v1/responses{path}"
        try:
            reply = await self._cluster.http.request(method, self._url + path, json=body, headers=HEADERS, timeout=None)
        except httpx2.TransportError as error:
            raise _LossError(f"{request} failed: {error!r}") from None
        if reply.status_code != 200:
            raise _LossError(f"{request} got HTTP {reply.status_code}: {reply.text}")
        return reply.json()


def _check_final(response: Json) -> None:
    if not response["store"]:
        raise _LossError(f"{response['id']} was not stored")
    if response["status"] != "incomplete":  # Each answer runs to its token limit.
        raise _LossError(f"{response['id']} has the status {response['status']}: {response.get('error')}")


async def restart_catalogs(
    cluster: ChaosCluster, signal_number: signal.Signals, problems: list[str]
) -> list[Conversation]:
    """End and restart each catalog in turn, and return the conversations that were held meanwhile.

    A catalog stays down until every client has held a whole conversation without it. An unclean exit after SIGTERM is
    added to `problems`.
    """
    pairs = itertools.product(cluster.named("ingress"), (False, True))
    clients = [_Client(cluster, ingress, background=background) for ingress, background in pairs]
    await asyncio.gather(*(client.wait_until_served() for client in clients))

    stop = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        for client in clients:
            tasks.create_task(client.run(stop))
        for catalog in cluster.named("catalog"):
            catalog.healthy = False
            catalog.child.kill(signal_number)
            await catalog.child.wait_crashed()
            if signal_number is signal.SIGTERM and catalog.child.exit_code != 0:
                problems.append(f"{catalog.name} exited with status {catalog.child.exit_code} after SIGTERM")
            await _wait_for_whole_conversations(clients)
            await cluster.restart(catalog)
            await cluster.wait_in_service(catalog)
            catalog.healthy = True
        stop.set()

    async with asyncio.timeout(_TIMEOUT_S):
        await asyncio.gather(*(client.read_again() for client in clients))
    return [conversation for client in clients for conversation in client.conversations]


async def _wait_for_whole_conversations(clients: list[_Client]) -> None:
    """Wait until each client has ended its running conversation, and one more."""
    targets = {client: len(client.conversations) + 2 for client in clients}
    async for _ in poll("each client has held a conversation", 2 * _TIMEOUT_S, _POLL_INTERVAL_S):
        if all(len(client.conversations) >= target for client, target in targets.items()):
            return
