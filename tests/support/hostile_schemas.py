"""JSON schemas that are small enough to be sent but attack a grammar compiler."""

from __future__ import annotations

from typing import Any


def reference_chain(length: int = 10_000) -> dict[str, Any]:
    """A flat document whose references nest deeply enough to overflow the stack."""
    definitions = {str(i): {"$ref": f"#/$defs/{i + 1}"} for i in range(length)}
    return {"$ref": "#/$defs/0", "$defs": definitions | {str(length): {"type": "object"}}}


def exponential(factors: int = 40) -> dict[str, Any]:
    """An intersection of unions that multiplies out to 2**factors alternatives."""
    unions = [[{"type": "object", "required": [f"{side * 500}{i}"]} for side in "ab"] for i in range(factors)]
    return {"allOf": [{"anyOf": union} for union in unions]}
