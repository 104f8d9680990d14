"""The gRPC options that clients and servers must agree on: TLS, keepalive and message size.

A server closes the connection (GOAWAY too_many_pings) if a client pings more often than it allows. Both sides therefore
derive their options from one `Transport`. Servers allow twice the configured ping rate, so that `keepalive_s` can
change in a rolling update.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from segue.service.access import Role
from segue.service.auth.tls_files import PemFile, TlsFileError, TlsFiles
from segue.service.settings import ServiceSettings

Options = list[tuple[str, int | str]]

IGNORE_PROXY = ("grpc.enable_http_proxy", 0)
"""An option for every channel. gRPC would otherwise obey `https_proxy`, which is set for downloads from the hub."""

# How long a ping may stay unanswered before the connection counts as dead.
_KEEPALIVE_TIMEOUT_MS = 10_000


@dataclass(frozen=True)
class Transport:
    """Connection options for gRPC clients and servers.

    Attributes:
        keepalive_s: Seconds between pings on an idle connection. gRPC's minimum is 1.
        max_message_bytes: Maximum message size in either direction.
        cert_file: This service's PEM certificate chain. Mutual TLS needs all three files, and plaintext none.
        key_file: The certificate's private key.
        ca_file: CA certificates for verifying the other side.
        role: The role that the certificate must have, or None to accept any.
    """

    keepalive_s: float = 20.0
    max_message_bytes: int = 64 << 20
    cert_file: PemFile | None = None
    key_file: PemFile | None = None
    ca_file: PemFile | None = None
    role: Role | None = None

    @classmethod
    def of(cls, settings: ServiceSettings) -> Transport:
        return cls(
            keepalive_s=settings.keepalive_s,
            cert_file=settings.tls_cert_file,
            key_file=settings.tls_key_file,
            ca_file=settings.tls_ca_file,
            role=Role(settings.service) if settings.tls_cert_file else None,
        )

    @cached_property
    def tls(self) -> TlsFiles | None:
        """The TLS files, or None for plaintext. The first use loads them and may raise `TlsFileError`."""
        if self.cert_file and self.key_file and self.ca_file:
            return TlsFiles(self.cert_file, self.key_file, self.ca_file, self.role)
        if self.cert_file or self.key_file or self.ca_file:
            raise TlsFileError("mutual TLS needs a certificate, its key and a CA file", remedy="give all three")
        return None

    @property
    def _keepalive_ms(self) -> int:
        return int(self.keepalive_s * 1_000)

    def _common_options(self) -> Options:
        timeout_ms = min(_KEEPALIVE_TIMEOUT_MS, self._keepalive_ms * 2)
        return [
            ("grpc.max_receive_message_length", self.max_message_bytes),
            ("grpc.max_send_message_length", self.max_message_bytes),
            ("grpc.keepalive_time_ms", self._keepalive_ms),
            ("grpc.keepalive_timeout_ms", timeout_ms),
            # Current gRPC releases ignore the option above and would wait for 60 s.
            ("grpc.http2.ping_timeout_ms", timeout_ms),
            ("grpc.keepalive_permit_without_calls", 1),
            # Keep pinging on idle streams, to detect half-open connections.
            ("grpc.http2.max_pings_without_data", 0),
        ]

    def server_options(self) -> Options:
        return [
            *self._common_options(),
            # Despite its name, this is the minimum interval between received pings.
            ("grpc.http2.min_ping_interval_without_data_ms", self._keepalive_ms // 2),
            # With port sharing a second server would bind the same port and get half of the first one's connections.
            ("grpc.so_reuseport", 0),
        ]

    def client_options(self) -> Options:
        return [
            *self._common_options(),
            # Otherwise all channels to one target would share a TCP connection and fail together.
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.initial_reconnect_backoff_ms", 100),
            # Despite its name, this is the connect timeout. If an overloaded server cannot meet it, its clients redial
            # forever and keep it overloaded.
            ("grpc.min_reconnect_backoff_ms", 5_000),
            ("grpc.max_reconnect_backoff_ms", 1_000),
            # A restarted pod has a new address; the default looks names up only every 30 s.
            ("grpc.dns_min_time_between_resolutions_ms", 1_000),
            # Only the caller knows whether a call is safe to retry.
            ("grpc.enable_retries", 0),
            IGNORE_PROXY,
        ]
