"""The echo engine's stand-in for a model: a KV cache layout, a fingerprint and a rule for output tokens."""

from __future__ import annotations

from libs.continuation.chain import CHUNK_TOKENS
from libs.continuation.fingerprint import Variant, fingerprint
from libs.continuation.hashing import derive
from libs.continuation.layout import LayerSpec, Layout
from libs.controller.catalog_facts import Model
from libs.controller.protocol import GenerationRequest
from services.worker.engines.base import catalog_groups

WINDOW = 512
LAYOUT = Layout.from_layers([LayerSpec(0, None, 1, 64, "float32"), LayerSpec(1, WINDOW, 1, 64, "float32")])
"""One full-attention layer and one sliding-window layer, so that both kinds of paging are exercised."""


def echo_model(name: str, max_context: int, vocab_size: int) -> Model:
    """Describe an echo model for the catalog. Its fingerprint depends only on the name and the vocabulary size."""
    weights = derive("weights", "echo", name, vocab_size).hex()
    variant = Variant("cpu", "float32", "none", "echo", "none", 1)
    return Model(
        fingerprint(weights, {"family": "echo"}, LAYOUT, variant),
        catalog_groups(LAYOUT),
        CHUNK_TOKENS,
        weights,
        variant.text,
        max_context,
        vocab_size=vocab_size,
    )


def echo_token(request: GenerationRequest, index: int) -> int:
    """Return output token `index`, counted over all attempts of the request.

    The output cycles through the prompt, skipping stop tokens. With a temperature above 0, the seed shifts the start.
    Nothing else matters, so a stream that resumes on another worker continues identically.
    """
    stop_tokens = frozenset(request.stop_token_ids)
    cycle = [token for token in request.tokens[: request.output_start] if token not in stop_tokens] or [0]
    offset = request.sampling.seed if request.sampling.temperature > 0 else 0
    return cycle[(index + offset) % len(cycle)]
