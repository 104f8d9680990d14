"""Program lookup and installation, with real py-rattler against a conda channel served on loopback."""

from __future__ import annotations

import asyncio
import hashlib
import io
import json
import tarfile
import threading
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from segue_cli.embedded.binaries import BinaryNotFoundError, Program, cache_dir, ensure, find
from segue_cli.embedded.etcd import ETCD

SCRIPT = b"#!/bin/sh\necho sample\n"
INDEX = {"name": "sample", "version": "1", "build": "0", "build_number": 0, "depends": [], "subdir": "noarch"}
ARCHIVE = "sample-1-0.tar.bz2"


def package() -> bytes:
    files = {"bin/sample": SCRIPT, "info/index.json": json.dumps(INDEX).encode(), "info/files": b"bin/sample\n"}
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:bz2") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mode = 0o755
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


class Channel(ThreadingHTTPServer):
    """Serves one package. Its download stalls halfway while `resume` is clear."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        archive = package()
        record = INDEX | {"sha256": hashlib.sha256(archive).hexdigest(), "size": len(archive)}
        self.files = {ARCHIVE: archive, "repodata.json": json.dumps({"packages": {ARCHIVE: record}}).encode()}
        self.program = Program("sample", "sample", channel=f"http://127.0.0.1:{self.server_port}/channel")
        self.requests: list[str] = []
        self.downloading = threading.Event()
        self.resume = threading.Event()
        self.resume.set()


class Handler(BaseHTTPRequestHandler):
    server: Channel

    def do_HEAD(self) -> None:
        self.send_error(404)

    def do_GET(self) -> None:
        name = self.path.removeprefix("/channel/noarch/")
        self.server.requests.append(name)
        body = self.server.files.get(name)
        if body is None:
            self.send_error(404)
            return
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body[: len(body) // 2])
        if name == ARCHIVE:
            self.server.downloading.set()
            self.server.resume.wait(60)
        self.wfile.write(body[len(body) // 2 :])


@pytest.fixture
def channel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Channel]:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    with Channel() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.resume.set()
        server.shutdown()


def test_first_usable_program_on_path_wins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    versions = ("3.3.25", "3.5.9", "3.6.0")
    for version in versions:
        etcd = tmp_path / version / "etcd"
        etcd.parent.mkdir()
        etcd.write_text(f"#!/bin/sh\necho etcd Version: {version}\n")
        etcd.chmod(0o755)
    monkeypatch.setenv("PATH", ":".join(str(tmp_path / version) for version in versions))
    assert find(ETCD) == tmp_path / "3.5.9" / "etcd"


@pytest.mark.slow
async def test_concurrent_installs_download_once_and_the_next_start_is_offline(channel: Channel) -> None:
    messages: list[str] = []

    def progress(message: str, _fraction: float) -> None:
        messages.append(message)

    (path,) = set(await asyncio.gather(*(ensure(channel.program, progress) for _ in range(3))))
    assert path.read_bytes() == SCRIPT
    assert len(messages) == 3 and "installing sample" in messages[0]
    assert channel.requests.count(ARCHIVE) == 1

    channel.requests.clear()
    assert await ensure(channel.program, progress) == path
    assert channel.requests == [] and len(messages) == 3


@pytest.mark.slow
async def test_an_install_that_a_power_loss_left_empty_is_redone(channel: Channel) -> None:
    await ensure(channel.program)
    for path in cache_dir().rglob("*"):
        if path.is_file():
            path.write_bytes(b"")
    assert (await ensure(channel.program)).read_bytes() == SCRIPT


@pytest.mark.slow
async def test_install_killed_during_the_download_is_redone(channel: Channel) -> None:
    channel.resume.clear()
    installing = asyncio.create_task(ensure(channel.program))
    assert await asyncio.to_thread(channel.downloading.wait, 60)
    installing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await installing
    assert (cache_dir() / "sample.partial").exists() and not (cache_dir() / "sample").exists()

    channel.resume.set()
    assert (await ensure(channel.program)).read_bytes() == SCRIPT
    assert not (cache_dir() / "sample.partial").exists()


@pytest.mark.slow
async def test_deleted_program_is_reinstalled(channel: Channel) -> None:
    (await ensure(channel.program)).unlink()
    assert (await ensure(channel.program)).read_bytes() == SCRIPT


@pytest.mark.matrix
@pytest.mark.parametrize("fault", ["no channel", "no package", "wrong checksum", "unwritable cache"])
async def test_failed_install_is_one_line_with_the_remedy(channel: Channel, tmp_path: Path, fault: str) -> None:
    program = channel.program
    if fault == "no channel":
        channel.files.clear()
    elif fault == "no package":
        program = replace(program, package="sample>=2")
    elif fault == "wrong checksum":
        channel.files["repodata.json"] = json.dumps({"packages": {ARCHIVE: INDEX | {"sha256": "0" * 64}}}).encode()
    else:
        (tmp_path / "cache").touch()
    with pytest.raises(BinaryNotFoundError, match=r"\Acannot install sample.*put `sample` on PATH\Z"):
        await ensure(program)
    assert (ARCHIVE in channel.requests) == (fault == "wrong checksum")
    assert not (cache_dir() / "sample").exists()
