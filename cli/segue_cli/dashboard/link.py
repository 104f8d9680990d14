"""The port and the token in the dashboard's link, which outlast a restart of `segue up`."""

from __future__ import annotations

import hmac
import secrets
from dataclasses import dataclass, field
from pathlib import Path

from segue_cli.embedded.ports import port_is_free
from segue_cli.embedded.state import load_tenant_secret

_LASTING_PORTS = range(20_000, 30_000)  # Above the ports of a cluster's services, and below Linux's ephemeral ones.


@dataclass(frozen=True)
class Link:
    """Where the page is served on 127.0.0.1, and the secret of its API. Port 0 stands for any free port."""

    port: int = 0
    token: str = field(default_factory=lambda: secrets.token_hex(16), repr=False)


def lasting_link(state: Path) -> Link:
    """Return the same link at each start in this state folder, so that an open page recovers.

    If another program has the port, the token is new too. That program could relay the calls of an open page.
    """
    digest = hmac.digest(bytes.fromhex(load_tenant_secret(state)), b"dashboard link", "sha256")
    port = _LASTING_PORTS[int.from_bytes(digest[16:]) % len(_LASTING_PORTS)]
    return Link(port, token=digest[:16].hex()) if port_is_free(port) else Link()
