"""Create MinIO's buckets, and a user with its policy for each of the catalog and the workers.

This runs beside MinIO at every start, so the root key never leaves that pod. The pod turns ready when it is done.
"""

import json
import os
import signal
import sys
from pathlib import Path

import urllib3
from minio import Minio, MinioAdmin
from minio.credentials import StaticProvider


def set_up(endpoint: str, bucket: str) -> None:
    """Wait for MinIO to start, and configure it. Every step can be repeated."""
    root = StaticProvider(os.environ["ROOT_ACCESS_KEY"], os.environ["ROOT_SECRET_KEY"])
    retries = urllib3.Retry(total=120, backoff_factor=0.1, backoff_max=1, status_forcelist=[503])
    http = urllib3.PoolManager(ca_certs=os.environ["CA_FILE"], timeout=30, retries=retries)
    client = Minio(endpoint, credentials=root, http_client=http)
    for name in (bucket, f"{bucket}-models"):
        if not client.bucket_exists(name):
            client.make_bucket(name)
    admin = MinioAdmin(endpoint=endpoint, credentials=root, http_client=http)
    for service in ("catalog", "worker"):
        user = os.environ[f"{service.upper()}_ACCESS_KEY"]
        policy = Path(__file__).with_name(f"{service}-policy.json").read_text().replace("BUCKET", bucket)
        admin.policy_add(service, policy=json.loads(policy))
        admin.user_add(user, os.environ[f"{service.upper()}_SECRET_KEY"])
        admin.policy_set(service, user=user)


if __name__ == "__main__":
    # Process 1 of a container ignores signals for which it has no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    set_up(os.environ["ENDPOINT"], os.environ["BUCKET"])
    Path(os.environ["READY_FILE"]).touch()
    print("the bucket and its users are ready")
    signal.pause()  # Kubernetes would restart a container that exits.
