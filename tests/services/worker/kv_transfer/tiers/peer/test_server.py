"""The peer server holds an object for a whole stream, limits the streams, and is not held up by a hung disk."""

import math
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

import pytest

from segue.continuation.layout import LayerGroup
from segue_worker.kv_transfer.metrics import PeerServerCounts
from segue_worker.kv_transfer.tiers.errors import BusyPeerError, MissingObjectError, StaleEpochError
from segue_worker.kv_transfer.tiers.peer.server import PeerServer
from segue_worker.kv_transfer.tiers.ssd.tier import SsdTier
from tests.services.worker.kv_transfer.support.faults import sampled, stalled
from tests.services.worker.kv_transfer.tiers.support.background import NEVER_S, wait_until
from tests.services.worker.kv_transfer.tiers.support.memory import commit, new_ram
from tests.services.worker.kv_transfer.tiers.support.peers import EPOCH
from tests.services.worker.kv_transfer.tiers.support.samples import sample

# An object of this group takes four blocks.
LARGE = LayerGroup(window=None, kv_heads=1, head_dim=256, dtype="float32", layers=tuple(range(6)))
IN_RAM = sample(seed=0, group=LARGE).encoded
ON_SSD = sample(seed=1, group=LARGE).encoded


def receive(stream) -> bytes:
    return b"".join(bytes(block.data) for block in stream)


@pytest.fixture
def ram():
    ram = new_ram(IN_RAM.size)
    commit(ram, IN_RAM).release()
    return ram


@pytest.fixture
def ssd(tmp_path):
    with closing(SsdTier(tmp_path, cap=1 << 30, stall_s=NEVER_S)) as tier:
        tier.put(ON_SSD.key, ON_SSD.buffers, timeout_s=30)
        yield tier


@pytest.fixture
def server(ram, ssd):
    server = PeerServer([ram, ssd], PeerServerCounts(), max_streams=1, wait_s=NEVER_S, disk_timeout_s=NEVER_S)
    server.epoch = EPOCH
    yield server
    server.close()


def test_a_different_content_id_is_missing(server):
    with pytest.raises(MissingObjectError):
        next(server.stream(replace(ON_SSD.key, content_id="11" * 32), EPOCH))
    assert server.counts == PeerServerCounts()


def test_nothing_is_served_before_the_worker_has_an_epoch(ram):
    with pytest.raises(StaleEpochError):
        next(PeerServer([ram], PeerServerCounts()).stream(IN_RAM.key, epoch=0))


@pytest.mark.parametrize("encoded", [IN_RAM, ON_SSD], ids=["ram", "ssd"])
def test_removal_during_a_stream_does_not_corrupt_it(server, ram, ssd, encoded):
    stream = server.stream(encoded.key, EPOCH)
    first = next(stream).data
    ram.remove(encoded.key)
    ssd.remove(encoded.key, timeout_s=30)
    with ram.allocate(IN_RAM.size, timeout_s=0) as allocation:
        allocation.data[:] = bytes(IN_RAM.size)
    identical = bytes(first) + receive(stream) == encoded.to_bytes()
    assert identical and ram.occupancy().readers == ssd.occupancy().readers == 0


def test_requests_beyond_the_limit_wait_in_a_bounded_queue(server, ssd):
    with ThreadPoolExecutor(4) as threads, closing(server.stream(ON_SSD.key, EPOCH)) as stream:
        next(stream)
        # Four requests may wait for each stream, and this server has one stream.
        waiting = [threads.submit(receive, server.stream(IN_RAM.key, EPOCH)) for _ in range(4)]
        wait_until(lambda: server.waiting == 4)
        assert ssd.occupancy().readers == server.counts.streams == 1
        with pytest.raises(BusyPeerError):
            next(server.stream(IN_RAM.key, EPOCH))
        with pytest.raises(MissingObjectError):
            next(server.stream(replace(IN_RAM.key, content_id="11" * 32), EPOCH))
    assert [len(future.result()) for future in waiting] == [IN_RAM.size] * 4
    wait_until(lambda: ssd.occupancy().readers == server.counts.streams == 0)


@pytest.mark.parametrize("call", ["open", "preadv", "close"])
def test_a_stream_from_a_hung_disk_ends_and_then_leaks_nothing(server, ssd, call):
    server._disk_timeout_s = 0.1
    with stalled(os, call) as hung:
        while not hung.is_set():  # On a slow machine, a stream can time out before it has reached the call.
            with pytest.raises(MissingObjectError, match="TimeoutError"):
                receive(server.stream(ON_SSD.key, EPOCH))
        assert len(receive(server.stream(IN_RAM.key, EPOCH))) == IN_RAM.size
        assert ssd.occupancy().readers
    wait_until(lambda: ssd.occupancy().readers == 0)


def test_a_background_stream_waits_for_restores_and_takes_none_of_their_slots(server):
    restore = server.stream(IN_RAM.key, EPOCH)
    next(restore)
    with ThreadPoolExecutor(1) as thread, sampled(server._lock, "wait", lambda: None) as waits:
        copy = server.stream(IN_RAM.key, EPOCH, background=True)
        first_block = thread.submit(next, copy)
        wait_until(lambda: waits)
        assert not first_block.done()
        restore.close()
        first_block.result()

    with closing(copy):
        assert server.idle_since < math.inf
        assert len(receive(server.stream(IN_RAM.key, EPOCH))) == IN_RAM.size
