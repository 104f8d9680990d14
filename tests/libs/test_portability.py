"""Calls that depend on the build of Python stay in one module, which works without the optional names."""

from __future__ import annotations

import importlib
import mmap
import os
import re
import socket
from pathlib import Path

import pytest

from segue import portability
from tests.support.minimal_python.sitecustomize import OPTIONAL_NAMES
from tests.support.paths import REPO_ROOT


@pytest.fixture(autouse=True)
def minimal_python(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, pattern in OPTIONAL_NAMES.items():
        for name in filter(re.compile(pattern).fullmatch, dir(importlib.import_module(module))):
            monkeypatch.delattr(f"{module}.{name}")


def test_no_other_module_uses_an_optional_name() -> None:
    uses = [rf"{module}(\.| import .*)({names})\b" for module, names in OPTIONAL_NAMES.items()]
    patterns = [re.compile(use) for use in (*uses, r"sys\.platform", r"CDLL\(None")]
    sources = {
        path: path.read_text() for top in ("libs", "services", "cli") for path in (REPO_ROOT / top).rglob("*.py")
    }
    assert [path.name for path, text in sources.items() if any(p.search(text) for p in patterns)] == ["portability.py"]


@pytest.mark.parametrize("libc_has_memfd", [True, False])
def test_shared_memory_has_no_path_and_is_not_inherited(monkeypatch: pytest.MonkeyPatch, libc_has_memfd: bool) -> None:
    if not libc_has_memfd:
        monkeypatch.setattr(portability, "_LIBC", object())
    with portability.shared_memory_file("tier") as file:
        fd = file.fileno()
        assert str(Path(f"/proc/self/fd/{fd}").readlink()).startswith("/memfd:tier") == libc_has_memfd
        assert os.fstat(fd).st_nlink == 0 and not os.get_inheritable(fd)
        file.truncate(5)
        with mmap.mmap(fd, 0) as first, mmap.mmap(fd, 0) as second:
            first[:] = b"bytes"
            assert second[:] == b"bytes"


def test_unsent_bytes_are_limited_without_the_name_of_the_option() -> None:
    tcp_notsent_lowat = 25  # Linux's number for the option.
    with socket.socket() as tcp_socket:
        portability.limit_unsent_bytes(tcp_socket, 12_345)
        assert tcp_socket.getsockopt(socket.IPPROTO_TCP, tcp_notsent_lowat) == 12_345


def test_optimizations_are_skipped_on_another_system(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(portability, "_LINUX", False)
    monkeypatch.setattr(portability, "_LIBC", object())
    with socket.socket() as tcp_socket, mmap.mmap(-1, 1) as memory, Path(__file__).open() as file:
        portability.limit_unsent_bytes(tcp_socket, 1)
        portability.prefer_huge_pages(memory)
        portability.drop_from_page_cache(file.fileno())
    portability.release_freed_memory()
    assert not portability.mallopt(0, 0)
    assert portability.schedulable_cores() == os.cpu_count()
    assert min(portability.process_memory()) > 0
