"""Ways to corrupt stored objects, break network links and stall or observe calls."""

from __future__ import annotations

import io
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

from minio import Minio

from segue.s3.settings import S3Config
from tests.support.fault_proxy import Direction, FaultProxy

LINK_FAULTS = ("refuse", "blackhole", "delay", "cut")
CORRUPTIONS = ("flip", "truncate", "swap")


def break_link(proxy: FaultProxy, fault: str) -> None:
    """Apply one of `LINK_FAULTS` until `proxy.heal` is called."""
    responses = frozenset({Direction.DOWN})
    match fault:
        case "refuse":
            proxy.refuse = True
            proxy.reset()
        case "blackhole":
            proxy.blackhole(directions=responses)
        case "delay":
            proxy.delay(600.0, responses)
        case "cut":
            proxy.cut_after(2_000, responses)


def corrupt(data: bytes, corruption: str = "flip", other_object: bytes = b"") -> bytes:
    """Return `data` with one bit flipped, with its last byte missing, or swapped for another object."""
    flipped = bytearray(data)
    flipped[len(data) // 2] ^= 1
    return {"flip": bytes(flipped), "truncate": data[:-1], "swap": other_object}[corruption]


class RawBucket:
    """Reads and overwrites S3 objects directly, without any verification."""

    def __init__(self, s3: S3Config) -> None:
        self._client = Minio(s3.endpoint, s3.access_key, s3.secret_key, secure=False, region="us-east-1")
        self._bucket = s3.bucket

    def read(self, key: str) -> bytes:
        return self._client.get_object(self._bucket, key).read()

    def write(self, key: str, data: bytes) -> None:
        self._client.put_object(self._bucket, key, io.BytesIO(data), len(data))

    def delete(self, key: str) -> None:
        self._client.remove_object(self._bucket, key)


@contextmanager
def stalled(owner: object, name: str, when: Callable[..., object] = lambda *_: True) -> Iterator[threading.Event]:
    """Block threads that call a function until the block ends. The yielded event is set once a call is blocked."""
    entered = threading.Event()
    resume = threading.Event()
    original = getattr(owner, name)

    def blocked(*args, **kwargs):
        if when(*args):
            entered.set()
            resume.wait()
        return original(*args, **kwargs)

    with patch.object(owner, name, blocked):
        try:
            yield entered
        finally:
            resume.set()


@contextmanager
def sampled(owner: object, name: str, probe: Callable[[], object]) -> Iterator[list]:
    """Run `probe` before each call of a function, on the calling thread, and yield the list of its results."""
    samples = []
    original = getattr(owner, name)

    def probed(*args, **kwargs):
        samples.append(probe())
        return original(*args, **kwargs)

    with patch.object(owner, name, probed):
        yield samples
