"""Compute a model's fingerprint. Two workers can exchange KV cache only if their fingerprints are equal."""

from __future__ import annotations

from dataclasses import dataclass

from segue.continuation import fingerprint as identities
from segue.continuation.fingerprint import NumericVariant
from segue.continuation.layout import LayerGroup, Layout
from segue_worker.engines.native.model.descriptor import Descriptor


@dataclass(frozen=True, slots=True)
class ModelIdentity:
    """A fingerprint and its inputs.

    Attributes:
        weights: The hash of the model's tensors.
        descriptor: The architecture.
        layout: The KV cache's layer groups.
        variant: The device type, dtype and other choices that affect rounding.
        fingerprint: The hash of all four.
    """

    weights: str
    descriptor: Descriptor
    layout: Layout[LayerGroup]
    variant: NumericVariant
    fingerprint: str


def identify(weights: str, descriptor: Descriptor, variant: NumericVariant) -> ModelIdentity:
    """Fingerprint a model, given the hash of its tensors from `weights_identity`."""
    layout = descriptor.layout(variant.dtype)
    return ModelIdentity(
        weights=weights,
        descriptor=descriptor,
        layout=layout,
        variant=variant,
        fingerprint=identities.fingerprint(weights, descriptor.arch(), layout, variant),
    )
