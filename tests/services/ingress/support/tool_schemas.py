"""Tools whose schemas have the features that clients use. Every value is bounded, so that random output ends."""

from __future__ import annotations

from typing import Any


def record(**properties: Any) -> dict[str, Any]:
    """Return the schema of an object that has exactly these properties."""
    return {"type": "object", "properties": properties, "required": list(properties), "additionalProperties": False}


SHORT = {"type": "string", "maxLength": 12}
DIGIT = {"type": "integer", "minimum": -9, "maximum": 9}
_NODE = record(label=SHORT, next={"anyOf": [{"type": "null"}, {"$ref": "#/$defs/Node"}]})
BOUNDED_TOOLS: dict[str, dict[str, Any]] = {
    "write": record(
        text={"type": "string", "minLength": 2, "maxLength": 40},
        mode={"enum": ["a", "a b", "1", "<x>\n"]},
        code={"type": "string", "pattern": "^[A-Z]{2}/\\d$"},
        force={"type": "boolean"},
    )
    | {"required": ["text"]},
    "write_all": record(
        size={"anyOf": [SHORT, {"type": "integer", "minimum": 5, "maximum": 7}]},
        note={"type": ["string", "null"], "minLength": 5, "maxLength": 9},
        paths={"anyOf": [SHORT, {"type": "array", "items": SHORT, "minItems": 1, "maxItems": 2}]},
        level={"enum": [1, "low", True, None, [1, "a"], {"a": "b"}]},
    )
    | {"required": []},
    "link": record(
        head={"$ref": "#/$defs/Node"},
        pair={"type": "array", "prefixItems": [DIGIT, SHORT], "items": False, "minItems": 1},
        again={"$ref": "#/properties/pair"},
    )
    | {"$defs": {"Node": _NODE}},
    "act": {
        "type": "object",
        "anyOf": [record(kind={"const": "say"}, value=SHORT), record(kind={"const": "add"}, value=DIGIT)],
    },
    "ping": record(),
}
