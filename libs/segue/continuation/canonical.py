"""Canonical JSON: equal values serialize to identical text, so the text can be hashed.

Frozen (stored caches depend on it): keys are sorted by code point, separators have no spaces, and non-ASCII characters
are escaped as \\uXXXX. Floats use Python's `repr`, so 1 and 1.0 are different values.
"""

import json
import math
from collections.abc import Mapping, Sequence

from segue.continuation.errors import IdentityError

JsonValue = None | bool | int | float | str | Sequence["JsonValue"] | Mapping[str, "JsonValue"]


def canonical_json(value: JsonValue) -> str:
    """Serialize a value as canonical JSON.

    Raises:
        IdentityError: If the value contains NaN, infinity, a non-JSON type, or a key that is not a string.
            JSON would merge the keys 1 and "1".
    """
    _check_json(value, "$")
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=True, allow_nan=False)


def _check_json(value: object, path: str) -> None:
    if isinstance(value, Mapping):
        for key, item in value.items():
            if not isinstance(key, str):
                raise IdentityError(f"{path} has the key {key!r}: JSON keys must be strings")
            _check_json(item, f"{path}.{key}")
    elif isinstance(value, (list, tuple)):
        for index, item in enumerate(value):
            _check_json(item, f"{path}[{index}]")
    elif isinstance(value, float):
        if not math.isfinite(value):
            raise IdentityError(f"{path} is {value}: JSON numbers must be finite")
    elif value is not None and not isinstance(value, (str, int)):
        raise IdentityError(f"{path} is a {type(value).__name__}: pass null, bool, numbers, strings, lists and objects")
