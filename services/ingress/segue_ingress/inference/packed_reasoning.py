"""Pack reasoning into an opaque field that clients send back.

The field is a thinking block's `signature` in Anthropic's Messages API, and a reasoning item's `encrypted_content` in
OpenAI's Responses API.

Without the reasoning, the client's next prompt would differ from the cached tokens. The value is encoded but neither
encrypted nor signed, because a client may write any reasoning into its own prompt anyway.
"""

from __future__ import annotations

import base64

_PREFIX = "segue:"


def pack_reasoning(reasoning: str) -> str:
    """Return the field's value.

    >>> pack_reasoning("Hm.")
    'segue:SG0u'
    >>> unpack_reasoning("segue:SG0u")
    'Hm.'
    """
    return _PREFIX + base64.b64encode(reasoning.encode()).decode()


def unpack_reasoning(packed: str) -> str:
    """Return the reasoning, or "" if the value is damaged or another provider's."""
    if not packed.startswith(_PREFIX):
        return ""
    try:
        return base64.b64decode(packed.removeprefix(_PREFIX)).decode()
    except ValueError:
        return ""
