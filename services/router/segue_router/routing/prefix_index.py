"""An inverted index from prefix hash to the workers that have that prefix on their device, built from heartbeats.

The fleet updates it, and `match` and `fast_path` look a prompt's hashes up in it. A worker has a prefix in one of two
tiers:

- GPU: the whole prefix is in device pages. Workers report only some lengths (`segue_worker.paging.advertised`).
- INFLIGHT: a running prefill will reach that length. The router also adds these itself when it sends an offer.

Copies in RAM and on SSD are in `tier_index`, and the catalog tracks S3. Times are ms on the router's clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import groupby

from cachetools import LRUCache

from segue.continuation.chain import Node
from segue.protocol.common import Tier
from segue.protocol.worker_messages import Gone, Heartbeat
from segue_router.routing.calibration import is_duration

_MAX_OFFERED_PROMPTS = 65_536
_MAX_EXPECTED_USES = 16  # Without a limit, the noise in a score would eventually pay for any copy.


class PrefixIndex:
    """Prefixes cached on the live workers.

    Attributes:
        ends: How many prefixes in device pages end at each position. A prompt is hashed only at these positions when
            looking for a match inside a chunk.
    """

    def __init__(self) -> None:
        self.ends: Counter[int] = Counter()
        # Prefix hash -> workers. Most prefixes are on one worker, whose tuple they share to save memory.
        self._gpu: dict[str, tuple[str, ...]] = {}
        self._lengths: dict[str, dict[str, int]] = {}  # worker -> prefix hash -> tokens
        # Prefix hash -> worker -> the time at which its prefill should have computed the prefix.
        self._inflight: dict[str, dict[str, float]] = {}  # As the worker reported it.
        self._assumed: dict[str, dict[str, float]] = {}  # As this router predicted it.
        self._prefilling: dict[str, set[str]] = {}  # worker -> its keys in `_inflight`
        # The last uncached chunk of each recently offered prompt. Its worker has probably stored that chunk since.
        self._offered: LRUCache[str, None] = LRUCache(_MAX_OFFERED_PROMPTS)
        # Prefix hash -> the requests whose longest match it has been since this router last had it copied.
        self._uses: LRUCache[str, int] = LRUCache(_MAX_OFFERED_PROMPTS)

    def count(self, worker: str) -> int:
        """Return the number of prefixes that one worker advertises."""
        return len(self._lengths.get(worker, ())) + len(self._prefilling.get(worker, ()))

    def in_gpu(self, prefix: str) -> Collection[str]:
        """Return the workers that have the prefix in device pages."""
        return self._gpu.get(prefix, ())

    def group_by_workers(self, chunks: Sequence[Node]) -> Iterator[tuple[Collection[str], Sequence[Node]]]:
        """Split chunks into runs with the same `in_gpu`, and yield those workers with each run.

        A prompt of thousands of chunks has only a few runs, such as its system prompt, its history and its new turn.
        """
        start = 0
        for workers, run in groupby([self._gpu.get(chunk.hash, ()) for chunk in chunks]):
            end = start + len(list(run))
            yield workers, chunks[start:end]
            start = end

    def arriving(self, chunks: Sequence[Node]) -> list[Node]:
        """Return the chunks that some worker is prefilling."""
        if not (self._assumed or self._inflight):
            return []
        return [chunk for chunk in chunks if chunk.hash in self._assumed or chunk.hash in self._inflight]

    def arrivals(self, prefix: str) -> Mapping[str, float]:
        """Return the workers that are prefilling the prefix, each with the time at which it should be ready."""
        return self._assumed.get(prefix, {}) | self._inflight.get(prefix, {})

    def was_offered(self, prefix: str) -> bool:
        """Return whether this router has recently offered a prompt whose last uncached chunk ends the prefix."""
        return prefix in self._offered

    def expected_uses(self, prefix: str) -> int:
        """Return how many requests a further copy of a prefix should serve, including the one that makes it.

        As in the ski rental problem, the future is assumed to be as long as the past. Each turn of a conversation ends
        in a new prefix, so its result is 1. A system prompt's result grows with each conversation that it begins.

        Each existing copy is evidence of a use too, from whichever router. A prefix thus fills a large fleet quickly.
        """
        copies = len({*self.in_gpu(prefix), *self.arrivals(prefix)})
        return min(_MAX_EXPECTED_USES, max(copies, self._uses.get(prefix, 1)))

    def record_use(self, prefix: str, worker: str, *, is_retry: bool) -> None:
        """Count a request whose longest match is this prefix. If its worker has to copy the prefix, start again."""
        if worker not in self.in_gpu(prefix) and worker not in self.arrivals(prefix):
            self._uses.pop(prefix, None)
        elif not is_retry:
            self._uses[prefix] = self._uses.get(prefix, 0) + 1

    def apply(self, heartbeat: Heartbeat, now_ms: float, reset: bool) -> None:
        """Apply a heartbeat's changes. With `reset`, they replace everything known about its worker."""
        worker = heartbeat.worker
        if reset:
            self.forget(worker)
        # Removals come first, because a prefix may be evicted and come back between two heartbeats.
        for gone in heartbeat.gone:
            self.drop(worker, gone)

        lengths = self._lengths.setdefault(worker, {})
        prefilling = self._prefilling.setdefault(worker, set())
        # When a router starts, the loop below runs for each prefix of each worker, so it uses only local names.
        gpu = self._gpu
        on_device = Tier.GPU
        only_this_worker = (worker,)
        new_ends: list[int] = []
        for resident in heartbeat.resident:
            prefix = resident.hash
            if prefix in lengths:
                continue  # It is already known to be in this worker's device pages.
            if resident.tier is on_device:
                lengths[prefix] = resident.end
                new_ends.append(resident.end)
                gpu[prefix] = gpu.get(prefix, ()) + only_this_worker
                if prefix in prefilling:
                    self.drop(worker, Gone(prefix, Tier.INFLIGHT))
            elif resident.tier is Tier.INFLIGHT:
                prefilling.add(prefix)
                arrival_ms = resident.arrival_ms if is_duration(resident.arrival_ms) else 0.0
                self._inflight.setdefault(prefix, {})[worker] = now_ms + arrival_ms
        self.ends.update(new_ends)

    def drop(self, worker: str, gone: Gone) -> None:
        """Remove a prefix from one tier of a worker, if it is there."""
        if gone.tier is Tier.GPU and gone.hash in self._lengths.get(worker, ()):
            self._remove_from_gpu(gone.hash, self._lengths[worker].pop(gone.hash), worker)
        elif gone.tier is Tier.INFLIGHT and _discard(self._inflight, gone.hash, worker):
            self._prefilling[worker].remove(gone.hash)

    def forget(self, worker: str) -> None:
        """Remove every prefix that a worker has advertised."""
        for prefix, tokens in self._lengths.pop(worker, {}).items():
            self._remove_from_gpu(prefix, tokens, worker)
        for prefix in self._prefilling.pop(worker, ()):
            _discard(self._inflight, prefix, worker)

    def assume(self, worker: str, arrivals: Mapping[str, float]) -> list[str]:
        """Mark prefixes as in flight before a heartbeat confirms it. Return the newly marked ones, for `unassume`.

        `arrivals` maps each prefix hash, shortest prefix first, to the time at which it should be computed. The longest
        prefix is also remembered for `was_offered`, and `unassume` does not undo that.
        """
        if arrivals:
            longest_prefix = list(arrivals)[-1]
            self._offered[longest_prefix] = None
        added = [prefix for prefix in arrivals if worker not in self._assumed.get(prefix, ())]
        for prefix in added:
            self._assumed.setdefault(prefix, {})[worker] = arrivals[prefix]
        return added

    def unassume(self, worker: str, prefixes: Collection[str]) -> None:
        """Undo `assume`."""
        for prefix in prefixes:
            _discard(self._assumed, prefix, worker)

    def _remove_from_gpu(self, prefix: str, tokens: int, worker: str) -> None:
        workers = self._gpu.pop(prefix)
        if len(workers) > 1:
            self._gpu[prefix] = tuple(other for other in workers if other != worker)
        self.ends[tokens] -= 1
        if not self.ends[tokens]:
            del self.ends[tokens]


def _discard(table: dict[str, dict[str, float]], prefix: str, worker: str) -> bool:
    """Remove a worker from a prefix's entry and return whether it was there."""
    workers = table.get(prefix)
    if workers is None or worker not in workers:
        return False
    del workers[worker]
    if not workers:
        del table[prefix]
    return True
