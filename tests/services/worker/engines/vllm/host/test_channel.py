"""A channel reports the end of its connection in one way, so that a killed worker leaves no traceback in the log."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from segue_worker.engines.vllm.host import protocol

Ends = tuple[protocol.Channel, socket.socket]
Operation = Callable[[protocol.Channel], object]

OPERATIONS: dict[str, Operation] = {
    "send": lambda channel: channel.send(protocol.Pong()),
    "receive": lambda channel: channel.receive(),
    "send_fd": lambda channel: channel.send_fd(channel.socket.fileno()),
    "receive_fd": lambda channel: channel.receive_fd(),
}


@pytest.fixture
def ends() -> Iterator[Ends]:
    """Yield a channel, and the socket at its other end."""
    near, far = socket.socketpair()
    with near, far:
        yield protocol.Channel(near), far


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_ends_when_the_other_side_closes(ends: Ends, name: str):
    channel, other_side = ends
    other_side.close()

    with pytest.raises(protocol.ChannelClosedError):
        OPERATIONS[name](channel)


@pytest.mark.parametrize("name", ["receive", "receive_fd"])
def test_receiving_ends_when_the_other_side_closes_with_an_unread_message(ends: Ends, name: str):
    channel, other_side = ends
    channel.send(protocol.Pong())
    other_side.close()

    with pytest.raises(protocol.ChannelClosedError) as raised:
        OPERATIONS[name](channel)
    assert isinstance(raised.value.__cause__, ConnectionResetError)


def test_a_file_descriptor_reaches_the_other_side(ends: Ends, tmp_path: Path):
    channel, other_side = ends
    file = tmp_path / "memory"
    file.write_text("pages")

    with file.open() as sent:
        channel.send_fd(sent.fileno())
    with os.fdopen(protocol.Channel(other_side).receive_fd()) as received:
        assert received.read() == "pages"
