"""The KV connector that vLLM loads in its scheduler and in each rank, and the host's connections to the ranks.

vLLM's own channel to a rank carries one message per step, which would limit a restore to one chunk for every two steps.
Instead, each rank has a copy thread with its own socket to the host, and the per-step hooks copy nothing.
"""

from __future__ import annotations

import mmap
import os
import socket
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from segue_worker.engines.vllm.host.internals.cache import rank_cache
from segue_worker.engines.vllm.host.internals.core import KVTransferConfig, PassiveConnector
from segue_worker.engines.vllm.host.internals.names import overrides
from segue_worker.engines.vllm.host.model import unstorable
from segue_worker.engines.vllm.host.pages import Copy
from segue_worker.engines.vllm.host.protocol import Channel, HostStartError, ModelDescription, StartFailed, slot_bytes
from segue_worker.engines.vllm.host.rank import RankCache, StepFence

_CONNECT_TIMEOUT_S = 10.0  # The ranks have already connected when the host accepts them.


@overrides()
class SegueConnector(PassiveConnector):
    """Serves copies in a rank. In the scheduler, it makes vLLM wait for their blocks instead of preempting."""

    has_pending_block_frees: Callable[[], bool]  # The host sets this on the scheduler's instance.
    _fence: StepFence | None = None

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(self._kv_transfer_config.kv_connector_extra_config["socket"])
        host = Channel(connection)
        try:
            cache = rank_cache(self._vllm_config, self._kv_cache_config, kv_caches)
        except HostStartError as error:
            host.send(StartFailed(str(error)))  # vLLM would bury an exception's text in its own.
            return
        self._fence = cache.fence
        threading.Thread(target=_serve_copies, args=(host, cache), name="kv-copy", daemon=True).start()

    def finish_forward(self) -> None:
        if self._fence:
            self._fence.forward_queued()

    def wait_for_save(self) -> None:  # vLLM calls this after it has queued the draft model.
        if self._fence:
            self._fence.step_queued()


def _serve_copies(host: Channel, cache: RankCache) -> None:
    """Run a rank's copy thread. If it ends, the host sees the socket close and exits."""
    with host.socket:
        try:
            host.send(cache.description)
            _, (staging_fd,), _, _ = socket.recv_fds(host.socket, 1, 1)
            cache.attach(mmap.mmap(staging_fd, 0))
            host.send(None)
            while True:
                host.send(_copy(cache, host.receive()))
        except HostStartError as error:
            host.send(StartFailed(str(error)))
        finally:
            host.socket.shutdown(socket.SHUT_RDWR)


def _copy(cache: RankCache, copy: Copy) -> bool:
    transfer = cache.load if copy.to_device else cache.capture
    try:
        for group, blocks in copy.blocks.items():
            transfer(copy.slot, group, blocks)
    except Exception:  # The chunk is recomputed or not stored. A broken device also fails the next step.
        traceback.print_exc()
        return False
    return True


class Ranks:
    """The host's end of the sockets to the ranks' copy threads."""

    def __init__(self, directory: Path) -> None:
        self._listener = socket.create_server(str(directory / "ranks"), family=socket.AF_UNIX)
        self._listener.settimeout(_CONNECT_TIMEOUT_S)
        self._channels: list[Channel] = []

    @property
    def transfer_config(self) -> Any:
        """The engine argument that makes vLLM load the connector."""
        return KVTransferConfig(
            kv_connector=SegueConnector.__name__,
            kv_connector_module_path=__name__,
            # For a consumer, vLLM frees no block that a step in flight uses, so a load may write to any free block.
            kv_role="kv_both",
            kv_connector_extra_config={"socket": self._listener.getsockname()},
        )

    def attach(self, count: int, staging_fd: int, slots: int) -> ModelDescription:
        """Size the staging memory and share it with the `count` ranks. Raise `HostStartError` if one refuses."""
        with self._listener:
            self._channels = [Channel(self._listener.accept()[0]) for _ in range(count)]
        descriptions: list[ModelDescription] = self._receive_from_all()
        description = descriptions[0]
        if any(other.sections != description.sections for other in descriptions):
            raise unstorable("blocks of different sizes on different ranks", "use another --tensor-parallel-size")
        os.ftruncate(staging_fd, slots * slot_bytes(description.layout))
        for channel in self._channels:
            socket.send_fds(channel.socket, [b"\0"], [staging_fd])
        self._receive_from_all()
        return description

    def start_copy(self, copy: Copy) -> None:
        for channel in self._channels:
            channel.send(copy)

    def wait_for_copy(self) -> bool:
        """Wait for the oldest copy, and return whether it succeeded on every rank."""
        return all(self._receive_from_all())

    def _receive_from_all(self) -> list[Any]:
        answers = [channel.receive() for channel in self._channels]
        for answer in answers:
            if isinstance(answer, StartFailed):
                raise HostStartError(answer.message)
        return answers
