"""A client channel that follows certificate renewals.

gRPC's Python API fixes a channel's credentials when the channel is created. A long-lived channel would therefore fail
at its first reconnect after the certificate has expired, which may be weeks after the renewal.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import grpc

from segue.service.auth.tls_files import Pems, TlsFiles
from segue.service.switching_channel import SwitchingChannel


class ReloadingChannel(SwitchingChannel):
    """Opens a new channel for new calls whenever the TLS files have changed.

    The base class calls `_start_call` for each RPC. After `_switch_to`, running calls finish on the old channel.

    Args:
        files: The TLS files. Their `current` returns the same object until their contents change.
        connect: Opens a channel with the given credentials.
    """

    def __init__(self, files: TlsFiles, connect: Callable[[grpc.ChannelCredentials], grpc.aio.Channel]) -> None:
        self._files = files
        self._connect = connect
        self._pems = files.current()
        super().__init__(self._open(self._pems))

    def __getattr__(self, name: str) -> Any:
        self._refresh()
        return super().__getattr__(name)

    def _start_call(self, method: str, bind: Callable[[grpc.aio.Channel], Any], *args: Any, **options: Any) -> Any:
        self._refresh()
        return super()._start_call(method, bind, *args, **options)

    def _open(self, pems: Pems) -> grpc.aio.Channel:
        return self._connect(grpc.ssl_channel_credentials(pems.ca, pems.key, pems.chain))

    def _refresh(self) -> None:
        pems = self._files.current()
        if pems is not self._pems and not self._closed:
            self._switch_to(self._open(pems))
            self._pems = pems
