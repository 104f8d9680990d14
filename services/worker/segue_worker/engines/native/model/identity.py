"""Compute a model's fingerprint. Two workers can exchange KV cache only if their fingerprints are equal."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from segue.continuation import fingerprint as identities
from segue.continuation.fingerprint import NumericVariant
from segue.continuation.layout import LayerGroup, Layout
from segue_worker.engines.native.model.descriptor import Descriptor
from segue_worker.models.content import weights_identity


@dataclass(frozen=True, slots=True)
class ModelIdentity:
    """A fingerprint and its inputs: the weights' hash, the architecture, the KV layout and the numeric variant."""

    weights: str
    descriptor: Descriptor
    layout: Layout[LayerGroup]
    variant: NumericVariant
    fingerprint: str


def identify(folder: Path, descriptor: Descriptor, variant: NumericVariant) -> ModelIdentity:
    """Fingerprint the model in `folder`. Raises `ModelFilesError` if its weights are missing or corrupt."""
    layout = descriptor.layout(variant.dtype)
    weights = weights_identity(folder)
    return ModelIdentity(
        weights=weights,
        descriptor=descriptor,
        layout=layout,
        variant=variant,
        fingerprint=identities.fingerprint(weights, descriptor.arch(), layout, variant),
    )
