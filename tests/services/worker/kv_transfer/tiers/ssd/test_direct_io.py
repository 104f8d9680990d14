"""Files are written and read without filling the page cache, whether or not direct transfers are possible."""

import errno
import fcntl
import os
from contextlib import closing
from pathlib import Path

import pytest

from segue_worker.kv_transfer.tiers.local.extents import ALIGNMENT
from segue_worker.kv_transfer.tiers.ssd import direct_io
from segue_worker.kv_transfer.tiers.ssd.direct_io import DirectFile, aligned_buffer
from segue_worker.kv_transfer.tiers.ssd.stall_watch import StallWatch

PIECE = 16 * ALIGNMENT


@pytest.mark.parametrize("size", [100, ALIGNMENT, 3 * PIECE + ALIGNMENT + 100])
@pytest.mark.parametrize("obstacle", [None, "file system", "unaligned memory"])
def test_round_trip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, obstacle: str | None) -> None:
    try:
        os.close(os.open(tmp_path / "probe", os.O_CREAT | os.O_WRONLY | os.O_DIRECT))
    except (AttributeError, OSError):
        pytest.skip("unsupported here: O_DIRECT")
    cached = [0]
    most_cached = [0]
    set_flags = fcntl.fcntl

    def counted(call):
        def transfer(fd, buffers, offset):
            count = call(fd, buffers, offset)
            cached[0] += 0 if set_flags(fd, fcntl.F_GETFL) & os.O_DIRECT else count
            most_cached[0] = max(most_cached[0], cached[0])
            return count

        return transfer

    def refuse_direct(fd, command, flags):
        if flags & os.O_DIRECT:
            raise OSError(errno.EINVAL, "not supported")

    monkeypatch.setattr(direct_io, "PIECE_BYTES", PIECE)
    monkeypatch.setattr(os, "pwritev", counted(os.pwritev))
    monkeypatch.setattr(os, "preadv", counted(os.preadv))
    monkeypatch.setattr(os, "posix_fadvise", lambda *_: cached.__setitem__(0, 0))
    if obstacle == "file system":
        monkeypatch.setattr(fcntl, "fcntl", refuse_direct)
    shift = int(obstacle == "unaligned memory")
    written, read = (aligned_buffer(size + shift)[shift:] for _ in range(2))
    written[:] = os.urandom(size)
    with closing(DirectFile(os.open(tmp_path / "file", os.O_CREAT | os.O_WRONLY), StallWatch(1))) as file:
        file.write(written)
    with closing(DirectFile(os.open(tmp_path / "file", os.O_RDONLY), StallWatch(1))) as file:
        done = 0
        while done < size:
            done += file.read(read[done:])
        assert file.read(aligned_buffer(ALIGNMENT)) == 0
    identical = read == written == (tmp_path / "file").read_bytes()
    assert identical and cached[0] <= 2 * ALIGNMENT
    assert most_cached[0] <= PIECE + ALIGNMENT if obstacle else most_cached[0] == 2 * (size % ALIGNMENT)
