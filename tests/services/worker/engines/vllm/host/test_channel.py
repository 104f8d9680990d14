"""A channel reports the end of its connection in one way, so that a killed worker leaves no traceback in the log."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from segue_worker.engines.vllm.host import protocol

Ends = tuple[protocol.Channel, socket.socket]


@pytest.fixture
def ends() -> Iterator[Ends]:
    """Yield a channel, and the socket at its other end."""
    near, far = socket.socketpair()
    with near, far:
        yield protocol.Channel(near), far


def test_receiving_ends_when_the_other_side_closes(ends: Ends):
    channel, other_side = ends
    other_side.close()

    with pytest.raises(EOFError):
        channel.receive()


def test_receiving_ends_when_the_other_side_closes_with_an_unread_message(ends: Ends):
    channel, other_side = ends
    channel.send(protocol.Pong())
    other_side.close()

    with pytest.raises(EOFError) as raised:
        channel.receive()
    assert isinstance(raised.value.__cause__, ConnectionResetError)


def test_sending_ends_when_the_other_side_closes(ends: Ends):
    channel, other_side = ends
    other_side.close()

    with pytest.raises(EOFError):
        channel.send(protocol.Pong())
