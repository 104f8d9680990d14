"""The KV connector that vLLM loads in its scheduler and in each rank, and the sockets between the two.

vLLM's own channel to a rank carries one message per step, which would limit a restore to one chunk for every two steps.
So the connector's per-step hooks copy nothing. Instead each rank has copy threads (`_RankServer`), and a socket of its
own to the host (`Ranks`):

    the host sends    a rank answers
                      its `ModelDescription`, as soon as vLLM has allocated its KV cache
    the memfd         None, after its self-test, which captures and loads a test page
    `MapMemory`       why CUDA could not page-lock that memory, or an empty string
    (number, `Copy`)  (number, an error or an empty string), for each copy

The memfd is the worker's RAM tier. A rank that cannot store its KV cache sends `StartFailed` instead of an answer.
"""

from __future__ import annotations

import itertools
import socket
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from segue_worker.engines.vllm.host.device_copy import DeviceCopier, take_copiers
from segue_worker.engines.vllm.host.internals.cache import rank_cache
from segue_worker.engines.vllm.host.internals.core import KVTransferConfig, PassiveConnector, get_kv_transfer_group
from segue_worker.engines.vllm.host.internals.names import overrides
from segue_worker.engines.vllm.host.model import unstorable
from segue_worker.engines.vllm.host.pages import Copy
from segue_worker.engines.vllm.host.protocol import (
    Channel,
    ChannelClosedError,
    HostStartError,
    MapMemory,
    ModelDescription,
    StartFailed,
)
from segue_worker.engines.vllm.host.ram_tier import Bytes, map_ram_tier
from segue_worker.engines.vllm.host.rank import RankCache
from segue_worker.engines.vllm.host.step_barrier import StepBarrier

_SOCKET = "ranks"
_CONNECT_TIMEOUT_S = 10.0  # The ranks have already connected when the host accepts them.


@overrides(adds=("_step_barrier",))
class SegueConnector(PassiveConnector):
    """Serves copies in a rank. In the scheduler, it makes vLLM wait for their blocks instead of preempting.

    Its per-step hooks only mark on the GPU's stream where each forward pass and each step ends. The `StepBarrier` uses
    these marks to keep a copy from reading a block before its step has written it.
    """

    has_pending_block_frees: Callable[[], bool]  # The host sets this on the scheduler's instance.
    # Only a rank's instance has these.
    rank_cache: RankCache
    _step_barrier: StepBarrier | None = None

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(self._kv_transfer_config.kv_connector_extra_config["socket"])
        host = Channel(connection)
        try:
            cache = rank_cache(self._vllm_config, self._kv_cache_config, kv_caches)
        except HostStartError as error:
            host.send(StartFailed(str(error)))  # vLLM would bury an exception's text in its own.
            return
        self.rank_cache = cache
        self._step_barrier = cache.step_barrier
        threading.Thread(target=_RankServer(host, cache).start, name="kv-setup", daemon=True).start()

    def finish_forward(self) -> None:
        if self._step_barrier:
            self._step_barrier.forward_queued()

    def wait_for_save(self) -> None:  # vLLM calls this after it has queued the draft model.
        if self._step_barrier:
            self._step_barrier.step_queued()


def zero_blocks(_rank: Any, blocks: Sequence[int]) -> None:
    """Call `RankCache.zero` in a rank, by way of vLLM's `collective_rpc`, which runs it after the queued steps."""
    get_kv_transfer_group().rank_cache.zero(blocks)


class _RankServer:
    """A rank's end of its socket. If a thread here fails, the host sees the socket close and exits."""

    def __init__(self, host: Channel, cache: RankCache) -> None:
        self._host = host
        self._cache = cache
        self._receiving = threading.Lock()
        self._sending = threading.Lock()

    def start(self) -> None:
        """Answer `Ranks.attach` and `Ranks.map_memory`, and then start a copy thread for each copier."""
        with self._closing_on_error():
            self._host.send(self._cache.description)

            memory_fd = self._host.receive_fd()
            copiers = take_copiers()
            copiers[0].bind_thread()
            self._cache.self_test(copiers[0])
            self._host.send(None)

            self._host.receive()  # `MapMemory`: the worker has given the memfd its size.
            memory = map_ram_tier(memory_fd)
            self._host.send(copiers[0].page_lock(memory))

            for copier in copiers:
                threading.Thread(target=self._serve_copies, args=(copier, memory), name="kv-copy", daemon=True).start()

    def _serve_copies(self, copier: DeviceCopier, memory: Bytes) -> None:
        with self._closing_on_error():
            copier.bind_thread()
            while True:
                with self._receiving:
                    number, copy = self._host.receive()
                try:
                    self._cache.copy(copier, memory, copy)
                    error = ""
                except Exception as cause:  # The worker fails the call, and stops if copies keep failing.
                    traceback.print_exc()
                    error = f"{type(cause).__name__}: {cause}"
                with self._sending:
                    self._host.send((number, error))

    @contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        try:
            yield
        except ChannelClosedError:
            pass  # The host has exited, or another thread here has failed and has logged why.
        except HostStartError as error:
            with suppress(ChannelClosedError):
                self._host.send(StartFailed(str(error)))
        except BaseException:
            traceback.print_exc()  # The host may kill this process as soon as the socket closes.
            self._host.socket.shutdown(socket.SHUT_RDWR)


def transfer_config(directory: Path) -> Any:
    """Return the engine argument that makes vLLM load the connector, which connects to the `Ranks` in `directory`."""
    return KVTransferConfig(
        kv_connector=SegueConnector.__name__,
        kv_connector_module_path=__name__,
        # If the connector consumes KV cache, vLLM frees no block that a step in flight uses. So a load may write to
        # any free block.
        kv_role="kv_both",
        kv_connector_extra_config={"socket": str(directory / _SOCKET)},
    )


class Ranks:
    """The host's end of the sockets to the ranks' copy threads."""

    def __init__(self, directory: Path) -> None:
        self._listener = socket.create_server(str(directory / _SOCKET), family=socket.AF_UNIX)
        self._listener.settimeout(_CONNECT_TIMEOUT_S)
        self._channels: list[Channel] = []
        self._started = itertools.count()  # The numbers for `start_copy`.
        self._finished = itertools.count()  # The same numbers, for `wait_for_copy`.
        # Errors or empty strings, by rank and copy number. A rank's threads can finish copies out of order.
        self._answers: dict[tuple[Channel, int], str] = {}

    def attach(self, count: int, memory_fd: int) -> ModelDescription:
        """Pass the memfd to the `count` ranks, and run their self-tests. Raise `HostStartError` if one refuses."""
        with self._listener:
            self._channels = [Channel(self._listener.accept()[0]) for _ in range(count)]
        descriptions: list[ModelDescription] = self._receive_from_all()
        description = descriptions[0]
        if any(other.shard_bytes != description.shard_bytes for other in descriptions):
            raise unstorable("blocks of different sizes on different ranks", "use another --tensor-parallel-size")
        for channel in self._channels:
            channel.send_fd(memory_fd)
        self._receive_from_all()
        return description

    def map_memory(self) -> str:
        """Have the ranks map and page-lock the memfd at its present size. Return the first refusal, if any."""
        for channel in self._channels:
            channel.send(MapMemory())
        return next(filter(None, self._receive_from_all()), "")

    def start_copy(self, copy: Copy) -> None:
        number = next(self._started)
        for channel in self._channels:
            channel.send((number, copy))

    def wait_for_copy(self) -> str:
        """Wait until the oldest copy is over on every rank, and return the first rank's error, or an empty string."""
        number = next(self._finished)
        for channel in self._channels:
            while (channel, number) not in self._answers:
                answered, error = channel.receive()
                self._answers[channel, answered] = error
        errors = [self._answers.pop((channel, number)) for channel in self._channels]
        return next(filter(None, errors), "")

    def _receive_from_all(self) -> list[Any]:
        answers = [channel.receive() for channel in self._channels]
        for answer in answers:
            if isinstance(answer, StartFailed):
                raise HostStartError(answer.message)
        return answers
