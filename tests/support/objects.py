"""Build stored objects from given tensors, in the way that a capture builds them from the device."""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from segue.continuation.hashing import Tokens
from segue.continuation.keys import ObjectKey
from segue.continuation.layout import Group, LayerGroup, OpaqueGroup
from segue.continuation.object_format import PAGES_TENSOR, ObjectMetadata
from segue.continuation.objects import begin_object, object_key

Tensor = bytes | memoryview | np.ndarray


@dataclass(frozen=True, slots=True)
class EncodedObject:
    """A whole object, whose `buffers` are its header and each of its tensors."""

    metadata: ObjectMetadata
    buffers: tuple[memoryview, ...]
    size: int
    content_id: str

    @property
    def key(self) -> ObjectKey:
        return object_key(self.metadata, self.content_id)

    def to_bytes(self) -> bytes:
        return b"".join(self.buffers)


def encode_object(
    metadata: ObjectMetadata,
    group: LayerGroup,
    tokens: Tokens,
    keys: Mapping[int, Tensor],
    values: Mapping[int, Tensor],
) -> EncodedObject:
    """Encode the key and value tensors of each layer index."""
    tensors = {f"{kind}.{layer}": given[layer] for kind, given in (("k", keys), ("v", values)) for layer in given}
    return _encode(metadata, group, tokens, tensors)


def encode_pages(metadata: ObjectMetadata, group: OpaqueGroup, tokens: Tokens, pages: Tensor) -> EncodedObject:
    """Encode the pages of an opaque group."""
    return _encode(metadata, group, tokens, {PAGES_TENSOR: pages})


def _encode(metadata: ObjectMetadata, group: Group, tokens: Tokens, tensors: Mapping[str, Tensor]) -> EncodedObject:
    view = begin_object(metadata, group, tokens, lambda size: memoryview(bytearray(size)))
    for name, tensor in tensors.items():
        view.raw(name)[:] = np.frombuffer(tensor, np.uint8)
    buffers = (view.data[: len(view.format.header)], *(view.raw(slot.name) for slot in view.format.slots))
    return EncodedObject(metadata, buffers, view.format.size, view.content_id())
