"""Compute the fingerprint of a model that vLLM serves.

The worker hashes the model's files itself, and the host reports the rest as a `ModelDescription`.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from segue.continuation.fingerprint import NumericVariant, fingerprint
from segue.continuation.layout import Layout
from segue_worker.engines.vllm.host.protocol import ModelDescription
from segue_worker.models.content import draft_weights_identity, weights_identity


@dataclass(frozen=True, slots=True)
class ModelIdentity:
    """A fingerprint, and the inputs to it that the catalog records. `weights` is the hash of the model's tensors."""

    weights: str
    layout: Layout
    variant: NumericVariant
    fingerprint: str


def identify(folder: Path, model: ModelDescription, weights: str = "") -> ModelIdentity:
    """Fingerprint the model in `folder`, and compute its `weights_identity` unless that is given as `weights`.

    Raises:
        ModelFilesError: If its weights are missing or corrupt.
    """
    weights = weights or weights_identity(folder)
    architecture = dict(model.architecture)
    if model.draft_folder:
        architecture["draft_weights"] = draft_weights_identity(Path(model.draft_folder))
    return ModelIdentity(
        weights, model.layout, model.variant, fingerprint(weights, architecture, model.layout, model.variant)
    )
