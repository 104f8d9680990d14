"""SeaweedFS as a second S3 server for the storage tests. Running this module installs it."""

from __future__ import annotations

import asyncio
import io
import json
import secrets
from dataclasses import replace
from pathlib import Path

from minio import Minio

from segue_cli.embedded.binaries import Program, find
from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.minio import Credentials, MinioServer
from segue_cli.embedded.ports import free_ports

WEED = Program("weed", "seaweedfs>=4.18")
_PORTS = "master.port master.port.grpc volume.port volume.port.grpc filer.port filer.port.grpc s3.port.grpc"


class SeaweedServer(MinioServer):
    """A master, a volume server, a filer and an S3 gateway in one process, on loopback."""

    @classmethod
    def in_dir(cls, data_dir: Path, *, bucket: str = "segue") -> SeaweedServer:
        return cls(find(WEED), data_dir, bucket, Credentials("segue", secrets.token_hex(16)), free_ports(1)[0])

    async def ready(self) -> bool:
        """Write to two buckets. For its first 20 s, the server holds back a write that needs a second volume."""
        for bucket in ("warm-up", self.bucket):
            await MinioServer.ready(replace(self, bucket=bucket))
            client = Minio(self.endpoint, self.access_key, self.secret_key, secure=False, region="us-east-1")
            await asyncio.to_thread(client.put_object, bucket, "ready", io.BytesIO(b"x"), 1)
            await asyncio.to_thread(client.remove_object, bucket, "ready")
        return True

    def spec(self, *, restart: bool = True) -> ChildSpec:
        keys = {"accessKey": self.access_key, "secretKey": self.secret_key}
        identity = {"name": "segue", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
        config = self.data_dir / "s3.json"
        config.write_text(json.dumps({"identities": [identity]}))
        ports = _PORTS.split()
        return ChildSpec(
            name="s3",
            argv=(
                str(self.binary),
                "server",
                f"-dir={self.data_dir}",
                "-ip=127.0.0.1",
                "-ip.bind=127.0.0.1",
                "-master.telemetry=false",
                # Each bucket takes its own volumes, and most tests have their own bucket.
                "-volume.max=100000",
                "-master.volumeSizeLimitMB=256",
                "-volume.preStopSeconds=0",
                "-s3",
                f"-s3.config={config}",
                f"-s3.port={self.s3_port}",
                "-s3.port.iceberg=0",
                *(f"-{flag}={port}" for flag, port in zip(ports, free_ports(len(ports)), strict=True)),
            ),
            env={"WEED_MASTER_VOLUME_GROWTH_COPY_1": "1"},
            drop_env_prefixes=("AWS_", "WEED_"),
            probe=self.ready,
            probe_interval_s=0.2,
            ready_timeout_s=100,
            stop_timeout_s=1,  # Its data is not needed again.
            restart=restart,
        )


if __name__ == "__main__":
    print(find(WEED))
