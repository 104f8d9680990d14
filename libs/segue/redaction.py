"""Remove credentials from text that is about to be logged or printed."""

from __future__ import annotations

import re

# Each pattern's first group stays, and the rest of its match is withheld.
_REPLACEMENT = r"\1[withheld]"
_API_KEY = re.compile(r"(?i)\b(bearer\s+|sk-)[\w.~+/=-]{6,}")
# A password may contain "/" and "@". The bounds keep the cost linear in the length of the text.
_URL_LOGIN = re.compile(r"(://)[^\s/:]{0,256}(?::\S{0,512})?(?=@)")
_URL_QUERY = re.compile(r"""(://[^\s?]{1,512}\?)[^\s'"]+""")
# HTTP clients quote a header that they refuse, such as a token that ends with a line break.
_REFUSED_HEADER = re.compile(r"((?:Invalid|Illegal) header value ).*")
# Only `redact_input` uses these two: everything up to the last "@", and everything after a word such as "token".
_BEFORE_LAST_AT = re.compile(r"^(\w+://|).*(?=@)")
_AFTER_SECRET_NAME = re.compile(r"""(?i)((?:key|token|secret|password)['"]?[ =:,]).*""")


def redact(text: str) -> str:
    """Withhold bearer tokens, API keys, refused headers, and the logins and queries of URLs."""
    for pattern in (_API_KEY, _URL_LOGIN, _URL_QUERY, _REFUSED_HEADER):
        if pattern.search(text):  # Each request's log line has many fields, and this is faster than a fruitless `sub`.
            text = pattern.sub(_REPLACEMENT, text)
    return text


def redact_input(value: object) -> str:
    """Return an operator's invalid value as one line for an error.

    A malformed value does not show where a secret begins or ends, so this withholds more than `redact`:

        user:pass word@etcd:2379        becomes    [withheld]@etcd:2379
        --seed 1 --hf-token 'a b        becomes    --seed 1 --hf-token [withheld]
    """
    text = " ".join(str(value).split())
    # If both patterns apply, the first could remove the "@" or the word by which the second finds its secret.
    if "@" in text and _AFTER_SECRET_NAME.search(text):
        return "[withheld]"
    for pattern in (_BEFORE_LAST_AT, _AFTER_SECRET_NAME):
        text = pattern.sub(_REPLACEMENT, text)
    return redact(text)
