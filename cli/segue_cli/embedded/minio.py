"""Run a single-drive MinIO server on loopback, as the S3 store of the local cluster and the tests."""

from __future__ import annotations

import asyncio
import json
import secrets
from dataclasses import asdict, dataclass, field
from pathlib import Path

from segue_cli.embedded.binaries import Program, find
from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.ports import free_ports
from segue_cli.embedded.state import write_private_file

MINIO = Program("minio", "minio-server")
_PROBE_TIMEOUT_S = 2.0


@dataclass(frozen=True)
class Credentials:
    """The keys of MinIO's root user, which all services use."""

    access_key: str
    secret_key: str = field(repr=False)


@dataclass(frozen=True)
class MinioServer:
    """The configuration of one MinIO server. Pass `spec()` to a `Supervisor` to run it."""

    binary: Path
    data_dir: Path
    bucket: str
    credentials: Credentials
    s3_port: int

    @classmethod
    def in_dir(cls, data_dir: Path, *, bucket: str = "segue") -> MinioServer:
        """Configure a server on a free port. Credentials are generated on first use and kept in `data_dir`."""
        data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        binary = find(MINIO)
        credentials = _load_or_create_credentials(data_dir / "credentials.json")
        (port,) = free_ports(1)
        return cls(binary, data_dir, bucket, credentials, port)

    @property
    def endpoint(self) -> str:
        """HOST:PORT of the S3 API, which uses plain HTTP."""
        return f"127.0.0.1:{self.s3_port}"

    @property
    def url(self) -> str:
        return f"http://{self.endpoint}"

    @property
    def access_key(self) -> str:
        return self.credentials.access_key

    @property
    def secret_key(self) -> str:
        return self.credentials.secret_key

    @property
    def service_settings(self) -> dict[str, str]:
        """The settings with which a catalog or a worker reaches the bucket."""
        return {
            "s3_endpoint": self.url,
            "s3_bucket": self.bucket,
            "s3_access_key": self.access_key,
            "s3_secret_key": self.secret_key,
        }

    async def ready(self) -> bool:
        """Create the bucket if it is missing, and return True.

        Until the server accepts signed requests, this raises the client's error, which counts as a failed probe.
        """
        return await asyncio.to_thread(self._ensure_bucket)

    def _ensure_bucket(self) -> bool:
        # The commands that only inspect a cluster must work without these packages.
        import urllib3
        from minio import Minio

        http = urllib3.PoolManager(timeout=urllib3.Timeout(_PROBE_TIMEOUT_S), retries=False)
        client = Minio(
            self.endpoint, self.access_key, self.secret_key, secure=False, region="us-east-1", http_client=http
        )
        try:
            if not client.bucket_exists(self.bucket):
                client.make_bucket(self.bucket)
        finally:
            http.clear()
        return True

    def spec(self, *, restart: bool = True) -> ChildSpec:
        return ChildSpec(
            name="s3",
            argv=(
                str(self.binary),
                "server",
                "--quiet",
                # ETags are then random. Computing them as MD5 hashes would take 40 % of the time for storing a chunk.
                "--no-compat",
                f"--address={self.endpoint}",
                # Certificates in the default folder, ~/.minio/certs, would switch the server to HTTPS.
                f"--certs-dir={self.data_dir / 'certs'}",
                str(self.data_dir / "data"),
            ),
            env={
                "MINIO_ROOT_USER": self.access_key,
                "MINIO_ROOT_PASSWORD": self.secret_key,
                # The web console would listen on every interface.
                "MINIO_BROWSER": "off",
                "MINIO_UPDATE": "off",
                # By default, evicted chunks would take up the disk for five more minutes. MinIO applies this
                # interval only after its first cleanup, five minutes after its start.
                "MINIO_API_DELETE_CLEANUP_INTERVAL": "10s",
                # Some S3 clients put the bucket in the host name: BUCKET.localhost.
                "MINIO_DOMAIN": "localhost",
            },
            # The user's own MINIO_* variables configure a different server.
            drop_env_prefixes=("MINIO_",),
            probe=self.ready,
            probe_interval_s=0.2,
            restart=restart,
        )


def _load_or_create_credentials(path: Path) -> Credentials:
    """Read the credentials. If the file is missing or damaged, generate and store new credentials."""
    try:
        stored = json.loads(path.read_text())
        return Credentials(str(stored["access_key"]), str(stored["secret_key"]))
    except FileNotFoundError, ValueError, KeyError, TypeError:
        credentials = Credentials(f"segue-{secrets.token_hex(6)}", secrets.token_urlsafe(32))
    path.unlink(missing_ok=True)
    write_private_file(path, json.dumps(asdict(credentials)))
    return credentials
