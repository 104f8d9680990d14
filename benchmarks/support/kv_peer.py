"""A worker process whose RAM tier starts with the objects in a folder, and which also sends them over bare TCP.

Run it as `python -m benchmarks.support.kv_peer FOLDER PORT ECHO_TARGET GIL_FILE`, with the worker's settings in the
environment. The files in FOLDER are named 0, 1 and so on. A TCP client sends an object's number to PORT as two bytes,
and receives the object. An `echo_worker` listens at ECHO_TARGET, and a `GilMeter` counts in GIL_FILE.
"""

from __future__ import annotations

import socket
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

from benchmarks.support import gil_meter, storing_worker
from benchmarks.support.kv_token_gaps import echo_worker
from segue.continuation.objects import object_key, view_object
from segue.service.lifecycle import Service, main
from segue_worker.kv_transfer.storage import Storage, open_storage
from segue_worker.kv_transfer.tiers.local.ram import RamTier
from segue_worker.settings import WorkerSettings


def load_object(ram: RamTier, path: Path) -> memoryview:
    """Put a file's object into RAM for good, and return its bytes."""
    with ram.allocate(path.stat().st_size, timeout_s=0) as allocation, path.open("rb") as file:
        file.readinto(allocation.data)
        view = view_object(allocation.data)
        return allocation.commit(object_key(view.metadata, view.content_id()), view).view.data


def serve_bare(listener: socket.socket, objects: Sequence[memoryview]) -> None:
    def answer(connection: socket.socket) -> None:
        with connection:
            while number := connection.recv(2, socket.MSG_WAITALL):
                connection.sendall(objects[int.from_bytes(number)])

    while True:
        threading.Thread(target=answer, args=(listener.accept()[0],), daemon=True).start()


def run(folder: Path, port: int, echo_target: str) -> None:
    async def open_filled_storage(*args: Any, **options: Any) -> Storage:
        storage = await open_storage(*args, **options)
        objects = [load_object(storage.tiers.local.ram, path) for path in paths]
        threading.Thread(target=serve_bare, args=(listener, objects), daemon=True).start()
        return storage

    async def build(settings: WorkerSettings, service: Service) -> None:
        await storing_worker.build(settings, service)
        await service.enter(echo_worker(echo_target, service.transport))

    paths = sorted(folder.iterdir(), key=lambda path: int(path.name))
    listener = socket.create_server(("127.0.0.1", port))
    with patch("segue_worker.kv_transfer.storage.open_storage", open_filled_storage):
        main(WorkerSettings, build, argv=[])


if __name__ == "__main__":
    _, folder_name, port_number, target, gil_file = sys.argv
    gil_meter.stop_preloading_children()
    with gil_meter.GilMeter(Path(gil_file)).attached():
        run(Path(folder_name), int(port_number), target)
