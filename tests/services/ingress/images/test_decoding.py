"""Files are measured as the model will see them, and hostile ones are refused before they cost much."""

from __future__ import annotations

import base64
import io
import random
import struct
import zlib
from contextlib import suppress
from typing import Any

import PIL.Image
import PIL.ImageFile
import pytest
from PIL.ExifTags import Base

from segue.images import FORMATS, MAX_IMAGE_BYTES
from segue_ingress.images.decoding import BadImageError, measure, read_file


def saved(kind: str = "PNG", **options: Any) -> bytes:
    file = io.BytesIO()
    PIL.Image.frombytes("RGB", (40, 30), random.Random(0).randbytes(3_600)).save(file, kind, **options)
    return file.getvalue()


def chunk(kind: bytes, data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))


def png_of_size(width: int, height: int) -> bytes:
    return PNG[:8] + chunk(b"IHDR", struct.pack(">II", width, height) + PNG[24:29]) + PNG[33:]


def png_with(chunks: bytes) -> bytes:
    return PNG[:33] + chunks + PNG[33:]


def segments(marker: int, data: bytes, count: int) -> bytes:
    return PROGRESSIVE[:2] + (struct.pack(">BBH", 0xFF, marker, len(data) + 2) + data) * count + PROGRESSIVE[2:]


def orientation(value: int) -> PIL.Image.Exif:
    exif = PIL.Image.Exif()
    exif[Base.Orientation] = value
    return exif


PNG, PROGRESSIVE = saved(), saved("JPEG", progressive=True)
LAST_SCAN = PROGRESSIVE[PROGRESSIVE.rindex(b"\xff\xda") : -2]
BOMBS = {
    "pixels": (png_of_size(9_000, 9_000), "9000 by 9000"),
    "more pixels": (png_of_size(90_000, 90_000), "too many pixels"),
    "aspect ratio": (png_of_size(1_000, 1), "aspect ratio"),
    "long text": (png_with(chunk(b"zTXt", b"a\0\0" + zlib.compress(bytes(2 << 20)))), "damaged"),
    "profiles": (png_with(chunk(b"iCCP", b"a\0\0" + zlib.compress(bytes(1 << 19))) * 100), "too many"),
    "tiny blocks": (b"\xff\xd8\xff" + b"\xff" * 200_000 + PROGRESSIVE[2:], "too many"),
    "scans": (PROGRESSIVE[:-2] + LAST_SCAN * 100 + PROGRESSIVE[-2:], "too many scans"),
    "long header": (segments(0xEF, bytes(60_000), 80), "too much"),
    "pieces of EXIF data": (segments(0xE1, b"Exif\0\0", 100), "too much"),
    "another format": (saved("TIFF"), "format"),
}


@pytest.fixture
def decoded(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The frames for which Pillow has allocated pixels."""
    frames, prepare = [], PIL.ImageFile.ImageFile.load_prepare
    monkeypatch.setattr(
        PIL.ImageFile.ImageFile, "load_prepare", lambda image: frames.append(image.tell()) or prepare(image)
    )
    return frames


@pytest.mark.parametrize("kind", FORMATS)
def test_measuring_decodes_nothing_and_checking_only_the_first_frame(kind: str, decoded: list[int]) -> None:
    frames = {} if kind == "JPEG" else {"save_all": True, "append_images": [PIL.Image.new("RGB", (40, 30))]}
    file = saved(kind, **frames)
    assert measure(file, decode=False) == (40, 30) and not decoded
    assert measure(file, decode=True) == (40, 30) and decoded == [0]


@pytest.mark.parametrize("decode", [False, True])
def test_the_size_is_taken_after_exif_rotation(decode: bool) -> None:
    for kind in ("PNG", "JPEG", "WEBP"):
        assert measure(saved(kind, exif=orientation(6)), decode=decode) == (30, 40)
        assert measure(saved(kind, exif=orientation(3)), decode=decode) == (40, 30)
    after_the_pixels = PNG[:-12] + chunk(b"eXIf", orientation(8).tobytes()[6:]) + PNG[-12:]
    assert measure(after_the_pixels, decode=decode) == (30, 40)


@pytest.mark.parametrize("name", BOMBS)
def test_a_bomb_is_refused_before_it_is_decoded(name: str, decoded: list[int]) -> None:
    file, reason = BOMBS[name]
    with pytest.raises(BadImageError, match=reason):
        measure(file, decode=True)
    assert not decoded


def test_metadata_is_limited_wherever_it_is_but_pixels_do_not_count() -> None:
    exif = orientation(1).tobytes()[6:] + bytes(5 << 20)
    for file in (
        png_with(chunk(b"eXIf", exif)),
        PNG[:-12] + chunk(b"eXIf", exif) + PNG[-12:],
        saved("WEBP", exif=exif),
    ):
        with pytest.raises(BadImageError, match="too much metadata"):
            measure(file, decode=False)
    PIL.Image.new("RGB", (2_000, 1_000)).save(large := io.BytesIO(), "PNG", compress_level=0)
    assert measure(large.getvalue(), decode=True) == (2_000, 1_000)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("kind", FORMATS)
def test_any_damage_is_a_bad_image_or_harmless(kind: str) -> None:
    file, generator = saved(kind, exif=orientation(6)), random.Random(1)
    with pytest.raises(BadImageError, match="damaged"):
        measure(file[: len(file) * 2 // 3], decode=True)
    for _ in range(100):
        damaged = bytearray(file)
        damaged[generator.randrange(100)] = generator.randrange(256)
        with suppress(BadImageError):
            size = measure(bytes(damaged), decode=True)
            assert size == measure(bytes(damaged), decode=False)


def test_base64_is_read_as_clients_write_it() -> None:
    text = base64.encodebytes(b"x" * 100).decode()
    assert {read_file(form) for form in (text, text.rstrip("=\n"), f"data:image/png;base64,{text}")} == {b"x" * 100}
    for bad, reason in [("A", "base64"), ("file:///a,AAAA", "fetches"), ("AAAA" * (MAX_IMAGE_BYTES // 3 + 1), "limit")]:
        with pytest.raises(BadImageError, match=reason):
            read_file(bad)
