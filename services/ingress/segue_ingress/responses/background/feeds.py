"""Follow the stored output of the background responses that clients are reading on this ingress.

One poll of the catalog updates all feeds. The number of feeds needs no limit, because each reader holds a connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum, auto

from segue.contracts.v1.background_pb2 import OutputPosition
from segue.service.logs import get_logger
from segue.supervision import wait_until_set
from segue.token_ids import TokenIds
from segue_ingress.upstream.background_store import BackgroundStoreClient, StoreCallError

BATCH_INTERVAL_S = 0.2
"""Seconds between the writes that store all responses' new tokens, and so between the polls for them."""
_MAX_POLLS_PER_INTERVAL = 8

log = get_logger(__name__)


class FeedState(Enum):
    """A feed begins as `RUNNING`, and may change once to one of the other states."""

    RUNNING = auto()
    ENDED = auto()
    """The response has ended. The feed may lack its last tokens, which readers take from the stored response."""
    DELETED = auto()
    CLOSED = auto()
    """This ingress is stopping."""


@dataclass
class Feed:
    """One response's tokens so far, shared by its readers."""

    owner: str
    state: FeedState
    tokens: TokenIds = field(default_factory=TokenIds)
    readers: int = 0
    _changed: asyncio.Event = field(default_factory=asyncio.Event)

    async def wait(self, timeout_s: float) -> None:
        """Wait until the tokens or the state change, for at most `timeout_s`."""
        await wait_until_set(self._changed, timeout_s)

    def update(self, state: FeedState, new_tokens: bytes = b"") -> None:
        """Apply the result of a poll, and wake the readers if it is news. Every state but `RUNNING` is final."""
        has_news = state is not self.state or bool(new_tokens)
        if self.state is FeedState.RUNNING and has_news:
            self.state = state
            self.tokens = self.tokens + TokenIds.from_bytes(new_tokens)
            self._changed.set()  # This wakes the current readers, even though the event is cleared at once.
            self._changed.clear()


class Feeds:
    """Polls the catalog every `BATCH_INTERVAL_S` while there are readers."""

    def __init__(self, store: BackgroundStoreClient) -> None:
        self._store = store
        self._feeds: dict[str, Feed] = {}  # By response id.
        self._stale = asyncio.Event()  # Set to poll before the interval is over.
        self._closed = False

    @contextmanager
    def follow(self, owner: str, response_id: str) -> Iterator[Feed]:
        """Keep a feed current during the block. The caller must have checked that the response is this owner's."""
        if response_id not in self._feeds:
            self._feeds[response_id] = Feed(owner, FeedState.CLOSED if self._closed else FeedState.RUNNING)
            self.refresh()
        feed = self._feeds[response_id]
        feed.readers += 1
        try:
            yield feed
        finally:
            feed.readers -= 1
            if not feed.readers:
                del self._feeds[response_id]

    def refresh(self) -> None:
        """Poll soon, because there is probably something new."""
        self._stale.set()

    def close(self) -> None:
        """End all feeds, so that their readers reconnect to another ingress."""
        self._closed = True
        for feed in self._feeds.values():
            feed.update(FeedState.CLOSED)

    async def run(self) -> None:
        """Poll until cancelled."""
        min_interval_s = BATCH_INTERVAL_S / _MAX_POLLS_PER_INTERVAL
        while True:
            # This wait and the sleep below add up to one interval. `refresh` can cut short only the wait.
            timeout_s = BATCH_INTERVAL_S - min_interval_s if self._feeds else None
            await wait_until_set(self._stale, timeout_s)
            self._stale.clear()
            await self._poll()
            await asyncio.sleep(min_interval_s)

    async def _poll(self) -> None:
        feeds = {response_id: feed for response_id, feed in self._feeds.items() if feed.state is FeedState.RUNNING}
        if not feeds:
            return
        positions = [OutputPosition(owner=feed.owner, id=key, start=len(feed.tokens)) for key, feed in feeds.items()]
        try:
            reply = await self._store.read(positions)
        except StoreCallError as error:
            log.debug("cannot read background responses; their readers wait", detail=str(error))
            return

        for output in reply.outputs:
            feeds[output.id].update(FeedState.RUNNING, output.tokens)
        for response_id in reply.ended_ids:
            feeds[response_id].update(FeedState.ENDED)
        for response_id in reply.deleted_ids:
            feeds[response_id].update(FeedState.DELETED)
