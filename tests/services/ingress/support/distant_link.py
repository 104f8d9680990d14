"""Count the round trips that uploads to an ingress take. This needs a network namespace of its own:

    unshare --net python -m tests.services.ingress.support.distant_link MODEL_FOLDER BYTES...

A TUN device returns each packet with its addresses swapped. It moves all waiting packets at once, and then lets both
ends react, so a slow machine lengthens a round trip instead of adding one.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
import struct
import subprocess
import sys
import termios
from contextlib import suppress
from pathlib import Path

from tests.services.ingress.support.harness import running
from tests.services.ingress.support.tenants import raw_post
from tests.support.polling import until

_TUNSETIFF = 0x400454CA
_TUN_WITHOUT_PACKET_INFO = 0x1001
_ONE_WAY_S = 0.04
_SETUP = (
    "link set lo up",
    "address add 10.9.0.1/32 dev far",
    "link set far up txqueuelen 20000",
    # A pause of this process must not look like a lost packet or an idle connection. Reno does not pace by the clock.
    "route add 10.9.0.2 dev far rto_min 30s quickack 1 congctl reno",
)


def _open_link() -> int:
    link = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(link, _TUNSETIFF, struct.pack("16sH", b"far", _TUN_WITHOUT_PACKET_INFO))
    for command in _SETUP:
        subprocess.run(["ip", *command.split()], check=True)
    return link


async def _cross(link: int) -> None:
    """Deliver the waiting packets, which is half a round trip."""
    await asyncio.sleep(_ONE_WAY_S)
    packets = []
    with suppress(BlockingIOError):
        while True:
            packets.append(os.read(link, 2_048))
    for packet in packets:
        if packet[0] >> 4 == 4:  # In IPv4, the addresses are the bytes 12 to 19.
            os.write(link, packet[:12] + packet[16:20] + packet[12:16] + packet[20:])
            await asyncio.sleep(0)


async def _main(link: int, folder: Path, sizes: list[int]) -> None:
    async with running(folder, listen="0.0.0.0:0", insecure=True) as harness, asyncio.TaskGroup() as tasks:
        connecting = tasks.create_task(asyncio.open_connection("10.9.0.2", harness.ingress.server.port))
        while not connecting.done():
            await _cross(link)
        _, writer = connecting.result()
        client = writer.get_extra_info("socket")

        for count, size in enumerate(sizes, 1):
            writer.write(raw_post("/tokenize", "a" * size, key="unused"))  # It is refused once it has been read.
            crossings = 0
            while writer.transport.get_write_buffer_size() or _unacknowledged_bytes(client):
                await _cross(link)
                crossings += 1
            print(crossings / 2)
            await until(lambda count=count: harness.metric("requests_total", code="400") == count, "body read")
            await _cross(link)
            await _cross(link)
        writer.close()


def _unacknowledged_bytes(client: socket.socket) -> int:
    return int.from_bytes(fcntl.ioctl(client.fileno(), termios.TIOCOUTQ, bytes(4)), sys.byteorder)


if __name__ == "__main__":
    asyncio.run(_main(_open_link(), Path(sys.argv[1]), [int(size) for size in sys.argv[2:]]))
