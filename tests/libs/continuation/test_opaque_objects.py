"""Objects of opaque groups are ordinary safetensors files that hold whole pages."""

import numpy as np
import pytest
import safetensors.numpy

from segue.continuation.chain import node_hash
from segue.continuation.errors import ContentMismatchError, IdentityError, SwappedObjectError, TruncatedObjectError
from segue.continuation.layout import STATE_WINDOW, OpaqueGroup, parse_group_name
from segue.continuation.object_format import ObjectMetadata
from segue.continuation.objects import open_by_key, open_object
from tests.support.objects import encode_pages

# With pages of 48 tokens, a chunk has 288: the first multiple of 48 from 256 on.
FULL = OpaqueGroup(window=None, page_tokens=48, page_bytes=13)
STATE = OpaqueGroup(window=STATE_WINDOW, page_tokens=48, page_bytes=101)


def encode(group: OpaqueGroup, count: int, pages: int, start: int = 0):
    tokens = list(range(count))
    data = np.random.default_rng(0).integers(0, 256, (pages, group.page_bytes), np.uint8)
    chunk = node_hash("22" * 32, tokens, group.chunking)
    metadata = ObjectMetadata("11" * 32, "22" * 32, chunk, "33" * 16, group.name, start, start + count)
    return encode_pages(metadata, group, tokens, data.reshape(-1).data), data


@pytest.mark.parametrize(
    ("group", "count", "pages"),
    [
        (FULL, 288, 6),
        (FULL, 96, 2),
        (STATE, 288, 1),
        (OpaqueGroup(window=128, page_tokens=7_808, page_bytes=64), 7_808, 1),
    ],
    ids=["chunk", "tail", "state", "large block"],
)
def test_the_safetensors_library_reads_and_writes_the_same_bytes(group: OpaqueGroup, count: int, pages: int) -> None:
    encoded, data = encode(group, count, pages)
    tensors = safetensors.numpy.load(encoded.to_bytes())
    assert np.array_equal(tensors["pages"], data) and tensors["tokens"].tolist() == list(range(count))
    assert safetensors.numpy.save(tensors, {"segue": encoded.metadata.json}) == encoded.to_bytes()
    view = open_by_key(encoded.to_bytes(), encoded.key)
    assert view.group == group == parse_group_name(group.name, ()) and np.array_equal(view.array("pages"), data)


@pytest.mark.parametrize(
    ("group", "count", "pages", "start"),
    [(FULL, 256, 5, 0), (FULL, 288, 6, 256), (STATE, 96, 1, 0)],
    ids=["cut page", "start inside a chunk", "state in a tail"],
)
def test_only_whole_pages_of_the_models_chunks_are_encoded(group, count: int, pages: int, start: int) -> None:
    with pytest.raises(IdentityError):
        encode(group, count, pages, start)


def test_a_damaged_or_swapped_object_is_rejected() -> None:
    encoded, _ = encode(FULL, count=288, pages=6)
    data = encoded.to_bytes()
    expected = {"metadata": encoded.metadata, "group": FULL, "content": encoded.content_id, "tokens": range(288)}
    open_object(data, **expected)
    for error, wrong in (
        (ContentMismatchError, data[:-1] + bytes([data[-1] ^ 1])),
        (TruncatedObjectError, data[: -FULL.page_bytes]),
        (SwappedObjectError, encode(STATE, count=288, pages=1)[0].to_bytes()),
    ):
        with pytest.raises(error):
            open_object(wrong, **expected)
