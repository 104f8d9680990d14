"""Find out which process has opened a loopback connection, which its address does not tell.

This asks Linux about the one socket, as sock_diag(7) describes. Reading all of /proc/net/tcp can take 100 ms, during
which the proxies on the same event loop would stand still.
"""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from pathlib import Path

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ANY = 0xFFFF_FFFF
_LOOPBACK = socket.inet_aton("127.0.0.1").ljust(16, b"\0")
_HEADER = struct.Struct("=IHHII")  # nlmsghdr: length, type, flags, sequence number and port id.
_INODE = struct.Struct("=68xI")  # The last field of inet_diag_msg.


def has_connection(pid: int | None, local_port: int, remote_port: int) -> bool:
    """Return whether a process is running and has the TCP connection between these ports of 127.0.0.1."""
    inode = _find_inode(local_port, remote_port)
    if not inode:
        return False
    with suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):  # The process may close it just now.
                if descriptor.readlink().name == f"socket:[{inode}]":
                    return True
    return False


def _find_inode(local_port: int, remote_port: int) -> int:
    """Return the socket's inode, or 0 if it has been closed."""
    protocol_and_states = struct.pack("=BBxxI", socket.AF_INET, socket.IPPROTO_TCP, _ANY)
    addresses = struct.pack("!HH", local_port, remote_port) + _LOOPBACK + _LOOPBACK
    interface_and_cookie = struct.pack("=III", 0, _ANY, _ANY)
    request = protocol_and_states + addresses + interface_and_cookie
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 0, 0) + request)
        reply = kernel.recv(4_096)
    _, reply_type, *_ = _HEADER.unpack_from(reply)
    if reply_type != _SOCK_DIAG_BY_FAMILY:
        return 0
    (inode,) = _INODE.unpack_from(reply, _HEADER.size)
    return inode
