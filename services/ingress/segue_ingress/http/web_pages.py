"""Keep web pages away from an API that needs no key because it listens only on loopback.

A browser on the same machine would let any page call it, in two ways:

- The page posts `text/plain` to 127.0.0.1, which needs no preflight. The request has the page's `Origin`.
- The page points its own DNS name at 127.0.0.1, and can then read answers too. The request has that name as `Host`.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection
from urllib.parse import urlsplit

from starlette.datastructures import Headers

from segue.service.settings import is_loopback

# No page's author controls the DNS of these, nor of a name without a dot.
_LOCAL_SUFFIXES = (".localhost", ".localdomain", ".internal")
_PROXY_HEADERS = ("forwarded", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto")


def refusal(method: str, headers: Headers, allowed_origins: Collection[str]) -> str | None:
    """Return why a request may come from a web page that is not allowed, or None if it is to be served."""
    origin = headers.get("origin")
    if "*" in allowed_origins or origin in allowed_origins:
        return None
    if origin is not None and not _is_local_origin(origin):
        return f"Web pages of {origin!r} may not call this API: add that origin to the setting `cors_origins`."

    host = headers.get("host", "localhost")
    if _is_local_host(host) or _is_from_proxy(method, headers):
        return None
    return f"This API has no keys, so it does not serve the host {host!r}: call it at 127.0.0.1, or give it API keys."


def _is_local_origin(origin: str) -> bool:
    """Accept a page on loopback, and an application's own scheme. A sandboxed page of any site sends `null`."""
    scheme, separator, authority = origin.lower().partition("://")
    if scheme not in ("http", "https"):
        return bool(separator)
    name = _host_name(authority)
    return is_loopback(f"{name}:0") or name.endswith(".localhost")


def _is_local_host(host: str) -> bool:
    name = _host_name(host)
    is_number = name.replace(".", "").isdecimal()  # Such as 127.1. No top-level domain is a number.
    if name in ("localhost", "localhost.") or is_number:
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return name != "" and ("." not in name or name.endswith(_LOCAL_SUFFIXES))
    return True  # An address cannot be rebound.


def _is_from_proxy(method: str, headers: Headers) -> bool:
    """A page cannot set `Via`. It can set the other headers, but its `Origin` is missing only from GET and HEAD."""
    if "via" in headers:
        return True
    return method not in ("GET", "HEAD") and any(name in headers for name in _PROXY_HEADERS)


def _host_name(authority: str) -> str:
    try:
        return urlsplit(f"//{authority}").hostname or ""
    except ValueError:
        return ""
