"""A worker process whose RAM tier starts with the objects in a folder, and which also sends them over bare TCP.

Run it as `python -m benchmarks.support.kv_peer FOLDER PORT`, with the worker's settings in the environment. The files
are named 0, 1 and so on. A TCP client sends an object's number as two bytes, and receives the object.
"""

from __future__ import annotations

import socket
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

from segue.continuation.objects import object_key, view_object
from segue.service.lifecycle import main
from segue_worker import server
from segue_worker.kv_transfer.storage import Storage, open_storage
from segue_worker.kv_transfer.tiers.local.ram import RamTier
from segue_worker.settings import WorkerSettings


def load_object(ram: RamTier, path: Path) -> memoryview:
    """Put a file's object into RAM for good, and return its bytes."""
    with ram.allocate(path.stat().st_size, timeout_s=0) as allocation:
        allocation.data[:] = path.read_bytes()
        view = view_object(allocation.data)
        return allocation.commit(object_key(view.metadata, view.content_id()), view).view.data


def serve_bare(listener: socket.socket, objects: Sequence[memoryview]) -> None:
    def answer(connection: socket.socket) -> None:
        with connection:
            while number := connection.recv(2, socket.MSG_WAITALL):
                connection.sendall(objects[int.from_bytes(number)])

    while True:
        threading.Thread(target=answer, args=(listener.accept()[0],), daemon=True).start()


def run(folder: Path, port: int) -> None:
    async def open_filled_storage(*args: Any, **options: Any) -> Storage:
        storage = await open_storage(*args, **options)
        objects = [load_object(storage.tiers.local.ram, path) for path in paths]
        threading.Thread(target=serve_bare, args=(listener, objects), daemon=True).start()
        return storage

    paths = sorted(folder.iterdir(), key=lambda path: int(path.name))
    listener = socket.create_server(("127.0.0.1", port))
    with patch("segue_worker.kv_transfer.storage.open_storage", open_filled_storage):
        main(WorkerSettings, server.build)


if __name__ == "__main__":
    _, folder_name, port_number = sys.argv
    del sys.argv[1:]  # The worker would take them for flags.
    run(Path(folder_name), int(port_number))
